"""Causes one generated fault at a time in clusters of 3 and of 5 voters with a read replica, under load and at default settings.
Each member has clients of its own, which never retry. Exits with 1 if

  - a request fails at another member than the victim, or at a victim that runs and can reach a majority in time;
  - a request takes over 3 s although all members run and are connected, unless it waits for a lock;
  - a write is applied twice, an acknowledged write is lost, or any response is wrong;
  - a lease expires although it is renewed, or a watch misses an event;
  - the members do not recover, or differ afterwards;
  - the sickness of a follower or a replica causes an election;
  - `status` does not name a leader that was replaced because of its link or its pauses, while these last;
  - in a run of at least 20 faults, the other members need over 5 s to answer within 100 ms again, at the 95th percentile.

Needs root, a C compiler, e2fsprogs, iproute2, iptables and /dev/net/tun.

The kinds of faults follow. Those from `delay` on are sicknesses: they are drawn from ranges, and are steady or come and go.
"""
import argparse
import asyncio
import contextlib
import itertools
import math
import multiprocessing
import multiprocessing.connection
import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence

from harness.fixtures.isolated import build_library, isolate
from harness.fixtures.members import clean_up_at_sigterm, default_daymark
from harness.models.single_fault_clients import OPERATIONS_PER_SECOND
from harness.models.single_fault_ledger import UNHEALTHY, Outcome
from harness.models.single_fault_plan import DECK, KINDS, OUTAGES, ROLES, Fault, generate
from harness.models.single_fault_recovery import RECOVERY_SECONDS_MAX
from harness.models.single_fault_report import describe, judge_recovery, print_errors, print_outcome, print_recovery, print_table
from harness.models.single_fault_sickness import SICKNESSES
from harness.models.single_fault_stage import Stage

# A cluster's data is in memory and is never compacted.
FAULTS_PER_CLUSTER_MAX = 25
# Further names that --kinds accepts.
GROUPS = {"outages": OUTAGES, "sicknesses": SICKNESSES}


def keep_logs(stage: Stage, outcome: Outcome, options: argparse.Namespace) -> None:
    os.makedirs(options.logs, exist_ok=True)
    outcome.logs = tempfile.mkdtemp(prefix=f"seed-{options.seed}-fault-{outcome.fault.number}-", dir=options.logs)
    for member in stage.members:
        shutil.copy(member.dir + ".log", f"{outcome.logs}/{member.name}.log")
    findings = [f"{finding.clock} {describe(finding)}" for finding in outcome.violations]
    findings += [f"{finding.clock} allowed: {describe(finding)}" for finding in outcome.allowed]
    with open(f"{outcome.logs}/clients.log", "w") as log:
        print(outcome.fault, *sorted(outcome.timeline + findings), sep="\n", file=log)


def work(faults: list[Fault], options: argparse.Namespace, library: str, plain: str,
         results: multiprocessing.connection.Connection) -> None:
    """A process that plays faults on one cluster, or on a new one if that does not recover. `plain` is that of `Stage`."""
    # The parent passes an interrupt on as SIGTERM.
    signal.signal(signal.SIGINT, lambda *_: None)
    isolate()
    while faults:
        with tempfile.TemporaryDirectory(prefix="single-faults-") as directory, contextlib.ExitStack() as cleanup:
            stage = Stage(options.etcd if plain == "etcd" else options.daymark, library, directory, faults[0].voters, cleanup, plain)
            while faults:
                fault = faults.pop(0)
                outcome = asyncio.run(stage.play(fault, options.rate, is_last=not faults))
                is_slow = outcome.recovery.seconds > RECOVERY_SECONDS_MAX or max(outcome.slowest.values()) > options.keep_slower
                if outcome.violations or is_slow:
                    keep_logs(stage, outcome, options)
                results.send(outcome)
                if outcome.count(UNHEALTHY):
                    break


def batches(faults: Sequence[Fault], jobs: int) -> Iterator[list[Fault]]:
    """The faults of each cluster, so that all jobs have about as many."""
    count = jobs * math.ceil(len(faults) / jobs / FAULTS_PER_CLUSTER_MAX)
    for voters in (5, 3):
        alike = sorted((fault for fault in faults if fault.voters == voters), key=Fault.seconds)
        clusters = min(len(alike), max(1, round(count * len(alike) / len(faults))))
        for first in range(clusters):
            yield sorted(alike[first::clusters], key=lambda fault: fault.number)


def play_all(faults: Sequence[Fault], options: argparse.Namespace, library: str, plain: str = "") -> Iterator[Outcome]:
    context = multiprocessing.get_context("fork")
    waiting = list(batches(faults, options.jobs))
    running: dict[multiprocessing.connection.Connection, multiprocessing.process.BaseProcess] = {}
    try:
        while waiting or running:
            while waiting and len(running) < options.jobs:
                receiver, sender = context.Pipe(duplex=False)
                running[receiver] = context.Process(target=work, args=(waiting.pop(0), options, library, plain, sender))
                running[receiver].start()
                sender.close()
            ready = multiprocessing.connection.wait(list(running))
            for receiver in [receiver for receiver in running if receiver in ready]:
                try:
                    yield receiver.recv()
                except EOFError:
                    running[receiver].join()
                    if code := running.pop(receiver).exitcode:
                        sys.exit(f"a job has ended with {code}")
    finally:
        for process in running.values():
            process.terminate()
        for process in running.values():
            process.join()


def main() -> int:
    about = (__doc__ or "") + "".join(f"\n  {kind:16} {meaning}" for kind, meaning in KINDS.items())
    parser = argparse.ArgumentParser(description=about, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--daymark", metavar="FILE", type=os.path.abspath, default=default_daymark())
    parser.add_argument("--seed", type=int, default=1, help="default: %(default)s")
    parser.add_argument("--faults", type=int, help=f"default: {len(DECK)}, which has each kind in each role; with --only, 1")
    parser.add_argument("--jobs", type=int, default=4, help="clusters at a time; default: %(default)s")
    parser.add_argument("--rate", type=float, default=OPERATIONS_PER_SECOND,
                        help="operations a second at each member; lower it for a debug build; default: %(default)s")
    parser.add_argument("--kinds", nargs="+", choices=[*KINDS, *GROUPS], default=list(KINDS), metavar="KIND",
                        help="also `sicknesses`, and `outages` for all other kinds; default: all")
    parser.add_argument("--roles", nargs="+", choices=ROLES, default=ROLES, help="of the victim; default: all")
    parser.add_argument("--only", type=int, metavar="NUMBER", help="repeat this fault of the seed, --faults times")
    parser.add_argument("--logs", metavar="DIRECTORY", default=f"{tempfile.gettempdir()}/single-faults-logs",
                        help="where the logs of violations and slow recoveries are kept; default: %(default)s")
    parser.add_argument("--keep-slower", type=float, default=math.inf, metavar="SECONDS",
                        help="also keep the logs if a write or read takes longer, except at a disabled victim")
    options = parser.parse_args()
    options.kinds = [kind for name in options.kinds for kind in GROUPS.get(name, [name])]
    if options.jobs < 1 or not options.rate > 0 or (options.faults is not None and options.faults < 1):
        parser.error("--jobs, --rate and --faults must be positive")
    if options.only is not None:
        faults = [generate(options.seed, options.only)] * (options.faults or 1)
    elif any(kind in options.kinds and role in options.roles for kind, role in DECK):
        generated = (generate(options.seed, number) for number in itertools.count())
        chosen = (fault for fault in generated if fault.kind in options.kinds and fault.role in options.roles)
        faults = list(itertools.islice(chosen, options.faults or len(DECK)))
    else:
        parser.error("only a leader can transfer the leadership")
    for name in [name for name in os.environ if name.startswith(("ETCD", "DAYMARK_TENANT"))]:
        del os.environ[name]
    clean_up_at_sigterm()
    began = time.monotonic()
    outcomes = []
    with tempfile.TemporaryDirectory(prefix="single-faults-") as directory:
        for outcome in play_all(faults, options, build_library(directory)):
            print_outcome(outcome)
            outcomes.append(outcome)
    print_errors(outcomes)
    print_table(outcomes)
    print_recovery(outcomes)
    is_fast = judge_recovery(outcomes)
    failed = sum(bool(outcome.violations) for outcome in outcomes)
    print(f"{failed} of {len(outcomes)} faults had violations, with seed {options.seed}, in {time.monotonic() - began:.0f} s")
    return 1 if failed or not is_fast else 0


if __name__ == "__main__":
    sys.exit(main())
