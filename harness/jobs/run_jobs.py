"""Runs the jobs of docs/guides/operations.md as they are written, from top to bottom on one cluster, and checks their results.
With --guides, runs the commands of the README and the other guides instead, each page on machines of its own.

Fails if a page has a job without a check, or a block that its check does not run. Needs root."""
import argparse
import contextlib
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness.jobs import page
from harness.jobs.guide_checks import ELSEWHERE, GUIDES, follow
from harness.jobs.job_checks import CHECKS, VARIANTS, Reader
from harness.jobs.machines import SITE, open_site

# The exit code on a machine that permits no such namespaces or mounts.
UNABLE = 77
WHOLE_PAGE = "The whole page"
# The whole page, and one variant after the other beside it.
SITES_AT_ONCE = 2
LOG_LINES_SHOWN = 12
PROBE = """mount -t tmpfs tmpfs "$0" && cd "$0" && mkdir upper work &&
mount -t overlay overlay -o lowerdir=/etc,upperdir=upper,workdir=work /etc &&
ip link add site type bridge && ip link add cable type veth"""


def follow_the_page(reader: Reader) -> None:
    for title, blocks in reader.page.items():
        print(f"--- {title} ---", flush=True)
        reader.title = title
        CHECKS[title](reader)
        unchecked = [block.line for block in blocks if not block.has_run]
        assert blocks and not unchecked, f"the check does not run the blocks in the lines {unchecked}"


def run_in_site(title: str, arguments: argparse.Namespace) -> None:
    """Runs the whole page, a variant or a guide. This process is its site."""
    open_site(arguments.site)
    jobs = page.jobs(arguments.page.read_text())
    reader = Reader(jobs, arguments.site, arguments.daymark, arguments.released or arguments.daymark)
    try:
        if title in GUIDES:
            return follow(title, reader)
        (follow_the_page if title == WHOLE_PAGE else VARIANTS[title])(reader)
    except AssertionError:
        for machine in reader.machines.values():
            with contextlib.suppress(FileNotFoundError):
                print(f"--- log of {machine.name} ---", *machine.log().splitlines()[-LOG_LINES_SHOWN:], sep="\n")
        raise


def run_site(title: str) -> bool:
    begun = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="daymark-jobs-") as site:
        command = [*SITE, sys.executable, "-B", "-m", __spec__.name, *sys.argv[1:], "--site", site, "--only", title]
        ended = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    if ended.returncode != 0:
        print(f"=== {title} ===\n{ended.stdout}", file=sys.stderr)
    print(f"{'FAILED' if ended.returncode else 'ok':6} {time.monotonic() - begun:5.1f} s  {title}", flush=True)
    return ended.returncode == 0


def main() -> None:
    # A script's background job ignores SIGINT. The commands would inherit that, and Ctrl-C would not stop them.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    def path(text: str) -> Path:
        return Path(text).resolve()

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--daymark", type=path, required=True, help="the program")
    parser.add_argument("--released", type=path, help="the program that is upgraded; default: the same")
    parser.add_argument("--page", type=path, default=page.PAGE)
    parser.add_argument("--only", choices=[WHOLE_PAGE, *VARIANTS, *GUIDES])
    parser.add_argument("--guides", action="store_true", help="needs `tests/tools/install.sh etcd api-server consumers`")
    parser.add_argument("--site", type=path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.site:
        return run_in_site(arguments.only, arguments)

    titles = page.jobs(arguments.page.read_text()).keys()
    if unmatched := titles ^ CHECKS.keys():
        sys.exit(f"each job of the page needs a check in job_checks.py, and each check a job: {sorted(unmatched)}")
    with_commands = {name for name, file in page.GUIDES.items() if page.commands(file.read_text())}
    if unmatched := with_commands ^ {*GUIDES, *ELSEWHERE}:
        sys.exit(f"each guide with commands needs a check in guide_checks.py, and each check a guide: {sorted(unmatched)}")
    with tempfile.TemporaryDirectory(prefix="daymark-jobs-") as site:
        probe = subprocess.run([*SITE, "sh", "-c", PROBE, site], capture_output=True, text=True, check=False)
    if probe.returncode != 0:
        print(f"machines cannot be made of namespaces here: {' '.join(probe.stderr.split())}", file=sys.stderr)
        sys.exit(UNABLE)
    sites = list(GUIDES) if arguments.guides else [WHOLE_PAGE, *VARIANTS]
    with ThreadPoolExecutor(SITES_AT_ONCE) as pool:
        passed = list(pool.map(run_site, [arguments.only] if arguments.only else sites))
    sys.exit(0 if all(passed) else 1)


if __name__ == "__main__":
    main()
