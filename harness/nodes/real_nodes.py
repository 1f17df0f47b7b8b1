"""Runs the manual's procedures for Kubernetes on real nodes. Each scenario gets a new cluster.

Needs root, Debian 12 on x86-64, cgroups v1 with one hierarchy for each controller, about 4 GB each of memory and disk,
and `tests/tools/install.sh nodes`. DAYMARK_BIN names the program; the default is the one that ./run.sh builds.
"""
import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from pathlib import Path

from harness.fixtures.members import default_daymark
from harness.nodes import chart_scenarios, evaluation_scenario, kube_cluster, kubeadm_scenarios, node_images, undo_scenario
from harness.nodes.kube_cluster import Cluster, say

SCENARIOS: dict[str, Callable[[Cluster], None]] = {
    "take-over": kubeadm_scenarios.take_over,
    "chart": chart_scenarios.chart,
    "undo": undo_scenario.undo,
    "chart-disasters": chart_scenarios.chart_disasters,
    "kubeadm": kubeadm_scenarios.kubeadm,
    "chart-fleet": chart_scenarios.chart_fleet,
    "chart-on-one-node": chart_scenarios.chart_on_one_node,
    "chart-tenants": chart_scenarios.chart_tenants,
    "take-over-alone": kubeadm_scenarios.take_over_alone,
    "evaluate": evaluation_scenario.evaluate,
}


def keep_logs(cluster: Cluster) -> None:
    kept = Path(tempfile.mkdtemp(prefix=f"daymark-{cluster.work.name}-logs-"))
    if cluster.first.is_up():
        print(cluster.first.attempt("kubectl get pods -A -o wide --request-timeout=20s").stdout)
    cluster.power_off()
    for logs in cluster.work.glob("n*/var/log"):
        shutil.copytree(logs, kept / logs.parents[1].name, symlinks=True)
    say(f"the logs of the nodes and their Pods are in {kept}")


def passes(name: str, files: Path) -> bool:
    say(f"=== {name}")
    begun = time.monotonic()
    cluster = Cluster(files / name)
    try:
        SCENARIOS[name](cluster)
    except (AssertionError, OSError, subprocess.SubprocessError):
        traceback.print_exc()
        say(f"{name} FAILED")
        keep_logs(cluster)
        return False
    finally:
        cluster.remove()
    say(f"{name} passed in {time.monotonic() - begun:.0f} s")
    return True


def run_inside(names: list[str], files: Path) -> int:
    kube_cluster.prepare_network()
    node_images.write_release(files, Path(os.environ.get("DAYMARK_BIN") or default_daymark()).resolve())
    node_images.write_kubernetes(files)
    failed = [name for name in names if not passes(name, files)]
    return 1 if failed else 0


def run_isolated(names: list[str]) -> int:
    """All processes, mounts and interfaces end with the namespaces. Only files and cgroups have to be removed."""
    if os.getuid() != 0 or len(kube_cluster.own_cgroups()) != len(kube_cluster.CONTROLLERS):
        sys.exit("error: real nodes need root, and cgroups v1 with one hierarchy for each controller")
    if not node_images.KUBERNETES.exists() or not node_images.STOCK_ETCD.exists():
        sys.exit("error: run tests/tools/install.sh nodes first")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="daymark-nodes-") as files:
        try:
            return subprocess.call(["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc",
                                    sys.executable, "-B", "-m", __spec__.name, "--inside", files, *names])
        finally:
            kube_cluster.remove_cgroups(Path(files))


def main() -> int:
    listed = "".join(f"\n  {name:19}{scenario.__doc__}" for name, scenario in SCENARIOS.items())
    parser = argparse.ArgumentParser(description=__doc__, epilog=f"scenarios:{listed}", formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="SCENARIO", help="default: all")
    parser.add_argument("--slice", type=int, metavar="N", help="only the Nth of them, counting from 0 and wrapping around")
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    names = arguments.names or list(SCENARIOS)
    if unknown := set(names) - SCENARIOS.keys():
        parser.error(f"unknown scenarios: {', '.join(unknown)}")
    if arguments.slice is not None:
        names = [names[arguments.slice % len(names)]]
    return run_inside(names, arguments.inside) if arguments.inside else run_isolated(names)


if __name__ == "__main__":
    sys.exit(main())
