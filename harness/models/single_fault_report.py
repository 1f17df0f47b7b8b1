"""What single_faults.py prints: a line for each fault, and the summary of a run."""
import collections
import statistics
import sys
from collections.abc import Sequence

from harness.fixtures.members import machine
from harness.models.single_fault_ledger import DUPLICATE, FAILED, UNHEALTHY, Finding, Outcome
from harness.models.single_fault_plan import DECK, DISABLING
from harness.models.single_fault_recovery import LATE_SECONDS, PERCENTILE_FAULTS_MIN, RECOVERY_SECONDS_MAX, percentile_95


def describe(finding: Finding) -> str:
    return f"{finding.rule}: {finding.request} at {finding.member}: {finding.error}" + f" [{finding.details}]" * bool(finding.details)


def print_outcome(outcome: Outcome) -> None:
    recovery = outcome.recovery
    verdict = "FAIL" if outcome.violations else "slow" if recovery.seconds > RECOVERY_SECONDS_MAX else "ok"
    print(f"{verdict:4} {outcome.fault} of {outcome.victim}: {outcome.requests} requests, "
          f"slowest write {outcome.slowest['write']:.2f} s, read {outcome.slowest['read']:.2f} s"
          + f", at the victim {outcome.slowest['victim']:.2f} s" * (outcome.fault.kind not in DISABLING)
          + f"; {recovery.late} of {recovery.requests} late at the others, recovery {recovery.seconds:.2f} s, {outcome.elections} elections"
          * (not outcome.count(UNHEALTHY)))
    alike = collections.defaultdict(list)
    for finding in outcome.violations:
        alike[finding.rule, finding.member, finding.request, finding.error].append(finding)
    for findings in alike.values():
        print(f"     {len(findings):3} x {describe(findings[0])}")
    if outcome.logs:
        print(f"     logs: {outcome.logs}; repeat with --seed {outcome.fault.seed} --only {outcome.fault.number} --faults 10")
    sys.stdout.flush()


def spread(seconds: Sequence[float]) -> str:
    return f"{statistics.median(seconds):6.2f}{percentile_95(seconds):6.2f}{max(seconds):6.2f}"


def rows(outcomes: Sequence[Outcome]) -> dict[tuple[str, str], list[Outcome]]:
    """The outcomes by kind and role, and then the totals. No row is empty."""
    groups = {(kind, role): [it for it in outcomes if (it.fault.kind, it.fault.role) == (kind, role)] for kind, role in DECK}
    groups["all", "sick"] = [it for it in outcomes if it.fault.sickness]
    groups["all", ""] = list(outcomes)
    return {key: row for key, row in groups.items() if row}


def print_table(outcomes: Sequence[Outcome]) -> None:
    print(f"\n{machine()}\nThe slowest write and read of each fault at the other members, in seconds: median, 95th percentile, maximum.")
    print(f"{'kind':16}{'victim':9}{'faults':>7}{'requests':>9}{'failed':>7}{'at victim':>10}{'twice':>6}{'other':>6}"
          f"{'write':>18}{'read':>20}{'either, at victim':>20}")
    for (kind, role), row in rows(outcomes).items():
        failed = [finding.member == it.victim for it in row for finding in it.violations if finding.rule == FAILED]
        twice = sum(it.count(DUPLICATE) for it in row)
        other = sum(len(it.violations) for it in row) - len(failed) - twice
        print(f"{kind:16}{role:9}{len(row):7}{sum(it.requests for it in row):9}{failed.count(False):7}{failed.count(True):10}"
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


def print_recovery(outcomes: Sequence[Outcome]) -> None:
    print(f"\nThe seconds from the beginning of each fault until the other members answer within {LATE_SECONDS * 1000:.0f} ms again: "
          "median, 95th percentile, maximum.")
    print(f"{'kind':16}{'victim':9}{'faults':>7}{'elections':>10}{'requests':>9}{'late':>7}{'recovery':>18}")
    for (kind, role), row in rows([it for it in outcomes if not it.count(UNHEALTHY)]).items():
        print(f"{kind:16}{role:9}{len(row):7}{sum(it.elections for it in row):10}{sum(it.recovery.requests for it in row):9}"
              f"{sum(it.recovery.late for it in row):7}{spread([it.recovery.seconds for it in row])}")


def judge_recovery(outcomes: Sequence[Outcome]) -> bool:
    """Prints whether the recoveries were fast enough, and returns it. The sicknesses must also pass without the other faults."""
    measured = [it for it in outcomes if not it.count(UNHEALTHY)]
    has_passed = True
    for name, group in ("faults", measured), ("sicknesses", [it for it in measured if it.fault.sickness]):
        if len(group) < PERCENTILE_FAULTS_MIN:
            print(f"{len(group)} {name} are too few to judge the 95th percentile of their recovery, which needs {PERCENTILE_FAULTS_MIN}")
            continue
        seconds = percentile_95([it.recovery.seconds for it in group])
        is_fast = seconds <= RECOVERY_SECONDS_MAX
        print(f"{'ok  ' if is_fast else 'FAIL'} the 95th percentile of the recovery from {len(group)} {name} is {seconds:.2f} s; "
              f"the limit is {RECOVERY_SECONDS_MAX} s")
        has_passed &= is_fast
    return has_passed
