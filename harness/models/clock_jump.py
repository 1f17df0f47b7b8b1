"""The clock of a real leader jumps two hours forward. No bookmark may be lost before its time, one with a short limit must still be
lost, and `status` must name that member alone. Needs a C compiler."""
import argparse
import contextlib
import json
import pathlib
import subprocess
import sys
import tempfile

from harness import ROOT
from harness.fixtures.members import Cluster, Server, clean_up_at_sigterm, default_daymark, run
from harness.fixtures.waiting import polls


def findings(cluster: Cluster) -> set[tuple[str, str]]:
    command = [cluster.leader.binary, "status", "-w", "json", "--endpoints", cluster.endpoints]
    report = json.loads(subprocess.run(command, capture_output=True, check=False).stdout)
    return {(finding["kind"], finding["summary"]) for finding in report["findings"]}


def lose_a_bookmark(cluster: Cluster, name: str) -> set[str]:
    """Waits until a new bookmark with a short limit is lost, which takes several of the leader's ticks. Returns all lost ones."""
    cluster.daymark("bookmark", "create", name, "jobs/", "--prefix", "--max-lag-time", "2s")
    cluster.daymark("put", f"jobs/{name}", "value")
    for _ in polls(60, pause=0.2):
        lost = {line.split()[0] for line in cluster.daymark("bookmark", "list").splitlines() if "lost:" in line}
        if name in lost:
            return lost
    sys.exit(f"the bookmark {name} is not lost")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--program", metavar="FILE", default=default_daymark())
    options = parser.parse_args()
    clean_up_at_sigterm()
    with tempfile.TemporaryDirectory(prefix="clock-jump-") as root, contextlib.ExitStack() as cleanup:
        run(["cc", "-shared", "-fPIC", "-O", "-o", f"{root}/clock.so", f"{ROOT}/harness/fixtures/wrong-clock.c"])
        members = [Server("daymark", options.program, root, name) for name in ("m1", "m2", "m3")]
        for member in members:
            member.launcher = ["env", f"LD_PRELOAD={root}/clock.so", f"CLOCK_AHEAD={member.dir}.ahead"]
        cluster = Cluster(members, cleanup)
        cluster.daymark("bookmark", "create", "patient", "jobs/", "--prefix", "--max-lag-time", "30m")
        assert lose_a_bookmark(cluster, "before") == {"before"}
        pathlib.Path(f"{cluster.leader.dir}.ahead").write_bytes(bytes(7201))
        assert (lost := lose_a_bookmark(cluster, "after")) == {"before", "after"}, lost
        of_clocks = {finding for finding in findings(cluster) if finding[0].startswith("clock-")}
        assert of_clocks == {("clock-jumped", f"The clock of {cluster.leader.name} has jumped 2 hours forward.")}, of_clocks


if __name__ == "__main__":
    main()
