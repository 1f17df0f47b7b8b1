"""Compares programs or settings of Daymark with each other, under the loads of compare.py in its size short. Prints the
medians of CPU, latency and memory.

    python3 -m harness.bench.versus --side daymark --side "daymark --daymark-share-core=false" updates official-puts
"""
import argparse
import shlex
import tempfile

from harness.bench.compare import BENCHMARK, LOADS, SIZES, Side, take_turns
from harness.fixtures.members import Results, clean_up_at_sigterm, default_daymark, machine

FIGURES = ("cpu_us", "p50_us", "p99_us", "seconds", "resident_mb")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--side", action="append", required=True, metavar="COMMAND",
                        help="a program and its flags; `daymark` is the one of --daymark")
    parser.add_argument("--rounds", metavar="N", type=int, default=5)
    parser.add_argument("--daymark", metavar="FILE", default=default_daymark(), help="the load generator")
    parser.add_argument("--benchmark", metavar="FILE", default=BENCHMARK, help="etcd's load generator")
    parser.add_argument("--dir", help="where data directories are made (a temporary one)")
    parser.add_argument("loads", nargs="+", metavar="LOAD", choices=LOADS)
    options = parser.parse_args()
    clean_up_at_sigterm()
    results, size, sides = Results(), SIZES["short"]._replace(rounds=options.rounds), []
    with tempfile.TemporaryDirectory(prefix="daymark-versus-", dir=options.dir) as root:
        for number, command in enumerate(options.side, 1):
            program, *flags = shlex.split(command)
            sides.append(Side(str(number), options.daymark if program == "daymark" else program, options, size, results, root))
            sides[-1].flags = flags
        take_turns(options.loads, sides, size)
    print(f"{machine()}:\n\n| load | figure | {' | '.join(options.side)} |\n|---|---|{'---|' * len(sides)}")
    for load, figures in results.loads.items():
        for figure in (figure for figure in FIGURES if figure in figures):
            print(f"| {load} | {figure} | {' | '.join(f'{results.median(load, figure, side.name):.4g}' for side in sides)} |")


if __name__ == "__main__":
    main()
