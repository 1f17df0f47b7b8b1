"""Compares the CPU time of three idle members of etcd and of Daymark. Both clusters run at the same time, so that they meet the
same machine. Prints the medians in milliseconds per second, for all members together."""
import contextlib
import tempfile
import time

from harness.fixtures.members import Cluster, Results, Server, clean_up_at_sigterm, comparison_parser

# The work of the start is over by then.
SETTLE_SECONDS = 10


def main() -> None:
    parser = comparison_parser(__doc__)
    parser.add_argument("--seconds", type=float, default=30, help="of each round")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    clean_up_at_sigterm()
    results = Results()
    with tempfile.TemporaryDirectory(dir=options.dir) as root, contextlib.ExitStack() as cleanup:
        clusters = {kind: Cluster([Server(kind, binary, root, name) for name in "abc"], cleanup)
                    for kind, binary in (("etcd", options.etcd), ("daymark", options.daymark))}

        def used() -> dict[str, float]:
            return {kind: sum(member.cpu_seconds() for member in cluster.members) for kind, cluster in clusters.items()}

        time.sleep(SETTLE_SECONDS)
        for _ in range(options.rounds):
            before = used()
            time.sleep(options.seconds)
            for kind, seconds in used().items():
                results.add(kind, "three idle members", {"cpu_ms_per_second": 1000 * (seconds - before[kind]) / options.seconds})
    if options.json:
        results.write(options.json, {"seconds": options.seconds})
    print(results.table("etcd", "daymark"))


if __name__ == "__main__":
    main()
