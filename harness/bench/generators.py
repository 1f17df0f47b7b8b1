"""Checks that `daymark bench` costs a server as much as etcd's own load generator, `benchmark`, does. Both put random keys into a
new member of etcd and of Daymark. Prints the server's CPU time per put in microseconds. Needs `tests/tools/install.sh measuring`."""
import argparse
import contextlib
import sys
import tempfile

from harness import TOOLS
from harness.fixtures.members import Cluster, Results, Server, bench, clean_up_at_sigterm, comparison_parser, run

BENCHMARK = f"{TOOLS}/benchmark/benchmark"
# Those of the load `put` of `daymark bench compare`.
CLIENTS = ("--conns", "100", "--clients", "1000")


def etcds_puts(server: Server, total: int) -> None:
    report = run([BENCHMARK, "put", "--endpoints", server.address(), *CLIENTS, "--key-size", "8", "--val-size", "256",
                  "--total", str(total), "--key-space-size", str(total)])
    if "Total:" not in report or "Error distribution" in report:
        sys.exit(f"etcd's benchmark failed with {server.kind}:\n{report}")


def cpu_us(options: argparse.Namespace, kind: str, generator: str) -> float:
    with tempfile.TemporaryDirectory(prefix="daymark-generators-", dir=options.dir) as root, contextlib.ExitStack() as cleanup:
        [server] = Cluster([Server(kind, getattr(options, kind), root)], cleanup).members
        before = server.cpu_seconds()
        if generator == "benchmark":
            etcds_puts(server, options.puts)
        else:
            bench(options, [server], "put", *CLIENTS, "--total", options.puts)
        return float((server.cpu_seconds() - before) * 1e6 / options.puts)


def main() -> None:
    parser = comparison_parser(__doc__)
    parser.add_argument("--puts", type=int, default=200_000)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    clean_up_at_sigterm()
    results, generators = Results(), ("benchmark", "daymark bench")
    for kind in ("etcd", "daymark") * options.rounds:
        for generator in generators:
            results.add(generator, kind, {"cpu_us": cpu_us(options, kind, generator)})
    if options.json:
        results.write(options.json, {"puts": options.puts})
    print(results.table(*generators))


if __name__ == "__main__":
    main()
