"""Runs the jobs of docs/operations.md as they are written, each on machines of its own, and checks their results.

Fails if the page has a job without a check, or a block that its check does not run. Needs root."""
import argparse
import contextlib
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import page
from job_checks import CHECKS, Job
from machines import SITE, open_site

# The exit code on a machine that permits no such namespaces or mounts.
UNABLE = 77
# Jobs at the same time. Most of a job is waiting.
JOBS_AT_ONCE = 3
LOG_LINES_SHOWN = 12
PROBE = """mount -t tmpfs tmpfs "$0" && cd "$0" && mkdir upper work &&
mount -t overlay overlay -o lowerdir=/etc,upperdir=upper,workdir=work /etc &&
ip link add site type bridge && ip link add cable type veth"""


def run_in_site(title: str, arguments: argparse.Namespace) -> None:
    """Runs one job. This process is its site."""
    open_site(arguments.site)
    jobs = page.jobs(arguments.page.read_text())
    job = Job(title, jobs, arguments.site, arguments.daymark, arguments.released or arguments.daymark)
    try:
        CHECKS[title](job)
    except AssertionError:
        for machine in job.machines:
            with contextlib.suppress(FileNotFoundError):
                print(f"--- log of {machine.name} ---", *machine.log().splitlines()[-LOG_LINES_SHOWN:], sep="\n")
        raise
    unchecked = [block.line for block in jobs[title] if not block.has_run]
    assert jobs[title] and not unchecked, f"the check does not run the blocks in the lines {unchecked}"


def run_job(title: str) -> bool:
    begun = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="daymark-jobs-") as site:
        command = [*SITE, sys.executable, "-B", __file__, *sys.argv[1:], "--site", site, "--job", title]
        ended = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    if ended.returncode != 0:
        print(f"=== {title} ===\n{ended.stdout}", file=sys.stderr)
    print(f"{'FAILED' if ended.returncode else 'ok':6} {time.monotonic() - begun:5.1f} s  {title}", flush=True)
    return ended.returncode == 0


def main() -> None:
    def path(text: str) -> Path:
        return Path(text).resolve()

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--daymark", type=path, required=True, help="the program")
    parser.add_argument("--released", type=path, help="the program that is upgraded; default: the same")
    parser.add_argument("--page", type=path, default=page.PAGE)
    parser.add_argument("--job", help="the heading of the only job to run")
    parser.add_argument("--site", type=path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.site:
        return run_in_site(arguments.job, arguments)

    titles = page.jobs(arguments.page.read_text()).keys()
    if unmatched := titles ^ CHECKS.keys():
        sys.exit(f"each job of the page needs a check in job_checks.py, and each check a job: {sorted(unmatched)}")
    with tempfile.TemporaryDirectory(prefix="daymark-jobs-") as site:
        probe = subprocess.run([*SITE, "sh", "-c", PROBE, site], capture_output=True, text=True, check=False)
    if probe.returncode != 0:
        print(f"machines cannot be made of namespaces here: {' '.join(probe.stderr.split())}", file=sys.stderr)
        sys.exit(UNABLE)
    with ThreadPoolExecutor(JOBS_AT_ONCE) as pool:
        passed = list(pool.map(run_job, [arguments.job] if arguments.job else titles))
    sys.exit(0 if all(passed) else 1)


if __name__ == "__main__":
    main()
