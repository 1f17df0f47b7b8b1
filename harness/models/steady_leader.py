"""A cluster that is slow as a whole keeps its leader. Puts three members under the load of single_faults.py, and counts their
elections. Exits with 1 if there is more than one, or a request fails. Needs what that script needs.

  overloaded   the members share one core with busy loops and a flood of writes
  far          a round trip between any two members takes 300 ms
  regions      the round trips between the members take 10, 80 and 150 ms
"""
import argparse
import asyncio
import contextlib
import itertools
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time

from harness.fixtures.bad_link import Direction, LinkFault
from harness.fixtures.gateway import EVERYTHING
from harness.fixtures.isolated import build_library, isolate
from harness.fixtures.members import clean_up_at_sigterm, default_daymark, run
from harness.models.single_fault_clients import OPERATIONS_PER_SECOND, Load, revision_of
from harness.models.single_fault_ledger import Outcome
from harness.models.single_fault_plan import Fault
from harness.models.single_fault_report import describe
from harness.models.single_fault_stage import TENANT, Stage, ask, term_of

# The seconds between the members a and b, a and c, and b and c.
ROUND_TRIPS = {"overloaded": (0, 0, 0), "far": (0.3, 0.3, 0.3), "regions": (0.01, 0.08, 0.15)}
BUSY_LOOPS = 16
# Between two such periods, the keys are deleted and the history is compacted.
PERIOD_SECONDS = 60


def start(command: list[str], cleanup: contextlib.ExitStack) -> None:
    """The command must end by itself. `cleanup` waits for that."""
    cleanup.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL))


def overload(stage: Stage, seconds: float, cleanup: contextlib.ExitStack) -> None:
    for _ in range(BUSY_LOOPS):
        start(["timeout", str(seconds), "sh", "-c", "while :; do :; done"], cleanup)
    endpoints = ",".join(member.client_url() for member in stage.members)
    # In a tenant, the watches of the other clients do not see the flood.
    flood = f"bench put --disposable --tenant {TENANT} --clients 300 --total 0 --duration {seconds:.0f} --endpoints {endpoints}"
    start([stage.members[0].binary, *flood.split()], cleanup)


async def play_period(stage: Stage, setting: str, seconds: float, outcome: Outcome) -> None:
    first, [store] = stage.members[0], stage.stores
    load = Load(stage.members, stage.stores, str(next(stage.rounds)), OPERATIONS_PER_SECOND / 4, outcome)
    try:
        await load.start()
        with contextlib.ExitStack() as cleanup:
            if setting == "overloaded":
                overload(stage, seconds, cleanup)
            await asyncio.sleep(seconds)
        await load.finish()
    finally:
        await load.close()
    store.checked_revision = revision_of(await ask(first, "kv/deleterange", EVERYTHING))
    store.last_write = None
    await ask(first, "kv/compaction", {"revision": store.checked_revision})


async def play(stage: Stage, setting: str, seconds: float) -> Outcome:
    """The network becomes slow after the members have started, so they know how fast it was."""
    outcome = Outcome(Fault(0, 0, "delay", "", len(stage.members), 0, (seconds,)))
    term = await term_of(await stage.healthy_leader())
    pairs = zip(itertools.combinations([member.host for member in stage.members], 2), ROUND_TRIPS[setting], strict=True)
    paths = {path: Direction(LinkFault(delay=round_trip / 2), random.Random(0))
             for pair, round_trip in pairs for path in itertools.permutations(pair, 2)}
    async with stage.detour.spoil(paths):
        end = time.monotonic() + seconds
        while (left := end - time.monotonic()) > 1:
            await play_period(stage, setting, min(left, PERIOD_SECONDS), outcome)
            outcome.elections = await term_of(await stage.healthy_leader()) - term
            print(f"{outcome.requests} requests, {outcome.elections} elections", flush=True)
    return outcome


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("setting", choices=ROUND_TRIPS)
    parser.add_argument("--daymark", metavar="FILE", type=os.path.abspath, default=default_daymark())
    parser.add_argument("--seconds", type=float, default=1800, help="default: %(default)s")
    parser.add_argument("--logs", metavar="DIRECTORY", default=f"{tempfile.gettempdir()}/steady-leader-logs",
                        help="where the members' logs are kept; default: %(default)s")
    options = parser.parse_args()
    os.makedirs(options.logs, exist_ok=True)
    clean_up_at_sigterm()
    isolate()
    if options.setting == "overloaded":
        os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    with tempfile.TemporaryDirectory(prefix="steady-leader-") as directory, contextlib.ExitStack() as cleanup:
        stage = Stage(options.daymark, build_library(directory), directory, 3, cleanup, plain="daymark")
        for member in stage.members:
            cleanup.callback(shutil.copy, f"{member.dir}.log", f"{options.logs}/{options.setting}-{member.name}.log")
        run([options.daymark, "--endpoints", stage.members[0].client_url(), "tenant", "create", TENANT, "--open", "--allow-unprotected"])
        outcome = asyncio.run(play(stage, options.setting, options.seconds))
    for finding in outcome.violations:
        print(finding.clock, describe(finding))
    print(f"{options.setting}: {outcome.elections} elections and {len(outcome.violations)} violations in {options.seconds:.0f} s; "
          f"the slowest of {outcome.requests} requests took {max(outcome.slowest.values()):.2f} s")
    return 1 if outcome.elections > 1 or outcome.violations else 0


if __name__ == "__main__":
    sys.exit(main())
