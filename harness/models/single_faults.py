"""Causes one generated fault at a time in clusters of 3 and of 5 voters with a read replica, under load and at default settings.
Each member has clients of its own, which never retry. Exits with 1 if

  - a request fails at another member than the victim, or at a victim that runs and can reach a majority;
  - a request takes over 3 s although all members run and are connected, unless it waits for a lock;
  - a write is applied twice, an acknowledged write is lost, or any response is wrong;
  - a lease expires although it is renewed, or a watch misses an event;
  - the members do not recover, or differ afterwards.

Needs root, a C compiler, e2fsprogs, iproute2 and iptables. The kinds of faults:
"""
import argparse
import asyncio
import collections
import contextlib
import itertools
import math
import multiprocessing
import multiprocessing.connection
import os
import shutil
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence

from harness.fixtures.isolated import build_library, isolate
from harness.fixtures.members import clean_up_at_sigterm, default_daymark, machine
from harness.models.single_fault_ledger import DUPLICATE, FAILED, UNHEALTHY, Finding, Outcome
from harness.models.single_fault_plan import DECK, DISABLING, KINDS, ROLES, Fault, generate
from harness.models.single_fault_stage import Stage

# A cluster's data is in memory and is never compacted.
FAULTS_PER_CLUSTER_MAX = 25


def keep_logs(stage: Stage, outcome: Outcome, options: argparse.Namespace) -> None:
    os.makedirs(options.logs, exist_ok=True)
    outcome.logs = tempfile.mkdtemp(prefix=f"seed-{options.seed}-fault-{outcome.fault.number}-", dir=options.logs)
    for member in stage.members:
        shutil.copy(member.dir + ".log", f"{outcome.logs}/{member.name}.log")
    findings = [f"{finding.clock} {describe(finding)}" for finding in outcome.violations]
    findings += [f"{finding.clock} allowed: {describe(finding)}" for finding in outcome.allowed]
    with open(f"{outcome.logs}/clients.log", "w") as log:
        print(outcome.fault, *sorted(outcome.timeline + findings), sep="\n", file=log)


def work(faults: list[Fault], options: argparse.Namespace, library: str, results: multiprocessing.connection.Connection) -> None:
    """A process that plays faults on one cluster, or on a new one if that does not recover."""
    # The parent passes an interrupt on as SIGTERM.
    signal.signal(signal.SIGINT, lambda *_: None)
    isolate()
    while faults:
        with tempfile.TemporaryDirectory(prefix="single-faults-") as directory, contextlib.ExitStack() as cleanup:
            stage = Stage(options.daymark, library, directory, faults[0].voters, cleanup)
            while faults:
                fault = faults.pop(0)
                outcome = asyncio.run(stage.play(fault, is_last=not faults))
                if outcome.violations or max(outcome.slowest.values()) > options.keep_slower:
                    keep_logs(stage, outcome, options)
                results.send(outcome)
                if outcome.count(UNHEALTHY):
                    break


def batches(faults: Sequence[Fault], jobs: int) -> Iterator[list[Fault]]:
    """The faults of each cluster, so that all jobs have about as many."""
    count = jobs * math.ceil(len(faults) / jobs / FAULTS_PER_CLUSTER_MAX)
    for voters in (5, 3):
        alike = sorted((fault for fault in faults if fault.voters == voters), key=lambda fault: sum(fault.durations))
        clusters = min(len(alike), max(1, round(count * len(alike) / len(faults))))
        for first in range(clusters):
            yield sorted(alike[first::clusters], key=lambda fault: fault.number)


def play_all(faults: Sequence[Fault], options: argparse.Namespace, library: str) -> Iterator[Outcome]:
    context = multiprocessing.get_context("fork")
    waiting = list(batches(faults, options.jobs))
    running: dict[multiprocessing.connection.Connection, multiprocessing.process.BaseProcess] = {}
    try:
        while waiting or running:
            while waiting and len(running) < options.jobs:
                receiver, sender = context.Pipe(duplex=False)
                running[receiver] = context.Process(target=work, args=(waiting.pop(0), options, library, sender))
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


def describe(finding: Finding) -> str:
    return f"{finding.rule}: {finding.request} at {finding.member}: {finding.error}" + f" [{finding.details}]" * bool(finding.details)


def print_outcome(outcome: Outcome) -> None:
    print(f"{'FAIL' if outcome.violations else 'ok  '} {outcome.fault} of {outcome.victim}: {outcome.requests} requests, "
          f"slowest write {outcome.slowest['write']:.2f} s, read {outcome.slowest['read']:.2f} s"
          + f", at the victim {outcome.slowest['victim']:.2f} s" * (outcome.fault.kind not in DISABLING))
    alike = collections.defaultdict(list)
    for finding in outcome.violations:
        alike[finding.rule, finding.member, finding.request, finding.error].append(finding)
    for findings in alike.values():
        print(f"     {len(findings):3} x {describe(findings[0])}")
    if outcome.logs:
        print(f"     logs: {outcome.logs}; repeat with --seed {outcome.fault.seed} --only {outcome.fault.number} --faults 10")
    sys.stdout.flush()


def spread(seconds: Sequence[float]) -> str:
    ordered = sorted(seconds)
    return f"{statistics.median(ordered):6.2f}{ordered[math.ceil(0.95 * len(ordered)) - 1]:6.2f}{ordered[-1]:6.2f}"


def print_table(outcomes: Sequence[Outcome]) -> None:
    print(f"\n{machine()}\nThe slowest write and read of each fault at the other members, in seconds: median, 95th percentile, maximum.")
    print(f"{'kind':10}{'victim':9}{'faults':>7}{'requests':>9}{'failed':>7}{'at victim':>10}{'twice':>6}{'other':>6}"
          f"{'write':>18}{'read':>20}{'either, at victim':>20}")
    rows = {(kind, role): [it for it in outcomes if (it.fault.kind, it.fault.role) == (kind, role)] for kind, role in DECK}
    for (kind, role), row in {**rows, ("all", ""): list(outcomes)}.items():
        if row:
            failed = [finding.member == it.victim for it in row for finding in it.violations if finding.rule == FAILED]
            twice = sum(it.count(DUPLICATE) for it in row)
            other = sum(len(it.violations) for it in row) - len(failed) - twice
            print(f"{kind:10}{role:9}{len(row):7}{sum(it.requests for it in row):9}{failed.count(False):7}{failed.count(True):10}"
                  f"{twice:6}{other:6}{spread([it.slowest['write'] for it in row])}  {spread([it.slowest['read'] for it in row])}"
                  + f"  {spread([it.slowest['victim'] for it in row])}" * (kind not in (*DISABLING, "all")))


def print_errors(outcomes: Sequence[Outcome]) -> None:
    """Each distinct error, with the faults and requests that had it."""
    groups: dict[tuple[str, str], dict[str, collections.Counter[str]]] = {}
    for it in outcomes:
        places = [("at the victim" if finding.member == it.victim else "at other members", finding) for finding in it.violations]
        for place, finding in [*places, *(("allowed, at a disabled victim", finding) for finding in it.allowed)]:
            faults = groups.setdefault((place, f"{finding.rule}: {finding.error}"), {})
            faults.setdefault(f"{it.fault.kind}, {it.fault.role}", collections.Counter())[finding.request] += 1
    for (place, error), faults in sorted(groups.items()):
        print(f"\n{place}: {error}")
        for fault, requests in sorted(faults.items()):
            print(f"    {fault}: {', '.join(f'{count} {request}' for request, count in requests.most_common())}")


def main() -> int:
    about = (__doc__ or "") + "".join(f"\n  {kind:10} {meaning}" for kind, meaning in KINDS.items())
    parser = argparse.ArgumentParser(description=about, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--daymark", metavar="FILE", type=os.path.abspath, default=default_daymark())
    parser.add_argument("--seed", type=int, default=1, help="default: %(default)s")
    parser.add_argument("--faults", type=int, help=f"default: {len(DECK)}, which has each kind in each role; with --only, 1")
    parser.add_argument("--jobs", type=int, default=4, help="clusters at a time; default: %(default)s")
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=list(KINDS), metavar="KIND", help="default: all")
    parser.add_argument("--roles", nargs="+", choices=ROLES, default=ROLES, help="of the victim; default: all")
    parser.add_argument("--only", type=int, metavar="NUMBER", help="repeat this fault of the seed, --faults times")
    parser.add_argument("--logs", metavar="DIRECTORY", default=f"{tempfile.gettempdir()}/single-faults-logs",
                        help="where the logs of violations are kept; default: %(default)s")
    parser.add_argument("--keep-slower", type=float, default=math.inf, metavar="SECONDS",
                        help="also keep the logs if a write or read takes longer, except at a disabled victim")
    options = parser.parse_args()
    if options.jobs < 1 or (options.faults is not None and options.faults < 1):
        parser.error("--jobs and --faults must be positive")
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
    failed = sum(bool(outcome.violations) for outcome in outcomes)
    print(f"{failed} of {len(outcomes)} faults had violations, with seed {options.seed}, in {time.monotonic() - began:.0f} s")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
