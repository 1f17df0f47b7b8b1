"""Generates lives of a host of tenants, and exits with 1 if a client is led to wrong data in one of them.

A life is a random sequence of commands over two clusters: creates, changes, renames, branches, saves, backups, restores, moves
and deletes. Some are killed or repeated. Meanwhile clients write, read and watch, by certificate and by the name of a tenant.
What they see has to obey these rules:

- Behind a tenant's name or a client name, and along a move, revisions only rise, and none gets a second content.
- A certificate reaches the tenant that the host meant, or nothing.
- Only one side of a move takes writes.
- An acknowledged write stays, unless the host restores or deletes its tenant. A watcher gets it, or is told to list again.
- Tenants have the settings that the host gave them, and a command that nothing speaks against can be finished.

A life ends with the first step that breaks a rule. Its seed decides the commands, but not the timing, so a fault may need
several runs to show again. Needs openssl."""
import argparse
import collections
import concurrent.futures
import contextlib
import os
import sys
import tempfile
import threading
import time
from collections.abc import Iterator

from harness.fixtures.members import clean_up_at_sigterm, default_daymark
from harness.models.host_life import Life
from harness.models.host_model import KINDS, STUCK, Violation
from harness.models.host_site import CLUSTERS, Authority, Hung, Site
from harness.models.host_steps import WEIGHTS, Host

Counts = collections.Counter[str]


def live(options: argparse.Namespace, site: Site, seed: int, stop: threading.Event) -> Counts:
    """Runs one life, prints how it has ended, and returns its counts."""
    begun = time.monotonic()
    with contextlib.ExitStack() as cleanup:
        life = Life(site, seed, cleanup)
        host = Host(life, cleanup)
        try:
            while life.steps < options.steps and not life.violations and not stop.is_set():
                host.step()
            for cluster in () if life.violations else CLUSTERS:
                life.check_settings(cluster)
        except Hung as error:
            life.violations.append(Violation(STUCK, str(error)))
        except BaseException:
            print("\n".join([f"seed {seed} is broken off", *host.log, ""]), end="", flush=True)
            raise
    site.clear()
    first = {violation.kind: violation.text for violation in reversed(life.violations)}
    lines = [f"seed {seed}: {life.steps} steps in {time.monotonic() - begun:.1f} s, {'FAILED' if first else 'ok'}"]
    if first or options.verbose:
        lines += [f"  {line}" for line in host.log]
    if first:
        lines += [f"  VIOLATION in seed {seed}, {kind}: {text}" for kind, text in first.items()]
        lines.append(f"  to repeat it: python3 -m {__spec__.name} --program {options.program} --lives 1 --seed {seed} --steps {life.steps}")
    print("\n".join([*lines, ""]), end="", flush=True)
    return life.counts + collections.Counter(["lives", *first])


def work(options: argparse.Namespace, authority: Authority, seeds: Iterator[int], stop: threading.Event) -> Counts:
    """Runs lives one after the other on the same two clusters, each with names of its own."""
    counts = Counts()
    with contextlib.ExitStack() as cleanup:
        site = Site(options.program, authority, cleanup)
        while not stop.is_set() and (seed := next(seeds, None)) is not None:
            counts += live(options, site, seed, stop)
    return counts


def summary(counts: Counts) -> str:
    """A violation counts once in each life."""
    steps = (f"{kind} {counts[kind]} ({'/'.join(str(counts[f'{kind} {what}']) for what in ('succeeded', 'killed', 'repeated'))})"
             for kind in (*WEIGHTS, "take-back"))
    violations = (f"{kind} {counts[kind]}" for kind in KINDS)
    return (f"{counts['lives']} lives; steps (succeeded/killed/repeated): {', '.join(steps)}; "
            f"{counts['acknowledged writes']} acknowledged writes; violations: {', '.join(violations)}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--program", type=os.path.abspath, default=default_daymark())
    parser.add_argument("--lives", type=int, default=10, help="default: %(default)s")
    parser.add_argument("--seed", type=int, default=1, help="of the first life; the others count up. Default: %(default)s")
    parser.add_argument("--steps", type=int, default=12, help="in each life. Default: %(default)s")
    parser.add_argument("--jobs", type=int, default=1, help="lives at once, each on its own clusters. Default: %(default)s")
    parser.add_argument("--verbose", action="store_true", help="also print the steps of lives without a violation")
    options = parser.parse_args()
    if min(options.lives, options.steps, options.jobs) < 1:
        parser.error("--lives, --steps and --jobs must be at least 1")
    if not os.access(options.program, os.X_OK):
        parser.error(f"{options.program} is no program")
    for name in [name for name in os.environ if name.startswith("ETCD")]:
        del os.environ[name]
    clean_up_at_sigterm()
    seeds, stop = iter(range(options.seed, options.seed + options.lives)), threading.Event()
    with (tempfile.TemporaryDirectory(prefix="host-lives-") as directory,
          concurrent.futures.ThreadPoolExecutor(options.jobs) as threads):
        try:
            authority = Authority(directory)
            jobs = [threads.submit(work, options, authority, seeds, stop) for _ in range(min(options.jobs, options.lives))]
            counts = sum((job.result() for job in concurrent.futures.as_completed(jobs)), Counts())
        finally:
            stop.set()
    print(summary(counts))
    return int(any(counts[kind] for kind in KINDS))


if __name__ == "__main__":
    sys.exit(main())
