"""Plays the same generated sicknesses of one machine on etcd and on Daymark, in clusters of 3 and 5 members, and counts the
requests at the other members that fail or take more than 100 ms.

The faults and the load are those of harness/models/single_faults.py, but each fault is longer. Slow disks are left out, because
they are caused in a way that a Go program escapes. Needs what that script needs.
"""
import dataclasses
import itertools
import math
import tempfile

from harness.fixtures.isolated import build_library
from harness.fixtures.members import clean_up_at_sigterm, comparison_parser, machine
from harness.models.single_fault_clients import OPERATIONS_PER_SECOND
from harness.models.single_fault_ledger import FAILED, UNHEALTHY, Outcome
from harness.models.single_fault_plan import Fault, generate
from harness.models.single_fault_report import print_outcome
from harness.models.single_faults import play_all

STORES = ("etcd", "daymark")


def lengthen(fault: Fault, seconds: float) -> Fault:
    """A steady sickness lasts longer, and one that comes and goes has more spells."""
    spell = fault.durations[0] if fault.respite else seconds
    return dataclasses.replace(fault, durations=(spell,) * math.ceil(seconds / (spell + fault.respite)))


def counts(outcomes: list[Outcome]) -> tuple[int, int, int]:
    """The requests at the other members, the late ones, and the failed ones among those."""
    failed = sum(finding.rule == FAILED and finding.member != it.victim and finding.request != "watch"
                 for it in outcomes for finding in it.violations)
    return sum(it.recovery.requests for it in outcomes), sum(it.recovery.late for it in outcomes), failed


def main() -> None:
    parser = comparison_parser(__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--faults", type=int, default=40)
    parser.add_argument("--seconds", type=float, default=30, help="of each fault")
    parser.add_argument("--jobs", type=int, default=4, help="clusters at a time")
    parser.add_argument("--logs", metavar="DIRECTORY", default=f"{tempfile.gettempdir()}/sick-machines-logs")
    parser.set_defaults(rate=OPERATIONS_PER_SECOND, keep_slower=math.inf)
    options = parser.parse_args()
    generated = (generate(options.seed, number) for number in itertools.count())
    chosen = (fault for fault in generated if fault.sickness and fault.kind != "slow-disk" and fault.role != "replica")
    faults = [lengthen(fault, options.seconds) for fault in itertools.islice(chosen, options.faults)]
    clean_up_at_sigterm()
    outcomes: dict[str, list[Outcome]] = {store: [] for store in STORES}
    with tempfile.TemporaryDirectory(prefix="sick-machines-") as directory:
        library = build_library(directory)
        for store in STORES:
            for outcome in play_all(faults, options, library, store):
                print(store, end=" ")
                print_outcome(outcome)
                outcomes[store].append(outcome)
    # A fault after which a cluster did not recover has no counts.
    lost = {it.fault.number for store in STORES for it in outcomes[store] if it.count(UNHEALTHY)}
    print(f"\n{machine()}; {len(lost)} faults without a recovery are left out:\n")
    print("| victim | faults | etcd: requests | late | failed | Daymark: requests | late | failed | ratio of late |" + "\n|" + "---|" * 9)
    for roles in ["leader"], ["follower"], ["leader", "follower"]:
        rows = [[it for it in outcomes[store] if it.fault.role in roles and it.fault.number not in lost] for store in STORES]
        of_etcd, of_daymark = map(counts, rows)
        ratio = f"{of_daymark[1] / of_etcd[1]:.2f}" if of_etcd[1] else ""
        print(f"| {' or '.join(roles)} | {len(rows[0])} | {' | '.join(f'{count:,}' for count in of_etcd + of_daymark)} | {ratio} |")


if __name__ == "__main__":
    main()
