"""`daymark migrate --shadow` follows the etcd of a real kube-apiserver, through compactions and restarts of etcd, the copy and
the command. The stores have to be equal at the end, and etcd's counters must show no write by the command. A second shadow has
to report a planted difference, and the first one then becomes a migration."""
import argparse
import contextlib
import http.client
import itertools
import json
import random
import re
import signal
import subprocess
import tempfile
import threading
import time
import urllib.request
from pathlib import Path

from harness import TOOLS
from harness.fixtures.apiserver import CONFIG_MAPS, KUBE_APISERVER, ApiServer, metric
from harness.fixtures.members import Server, clean_up_at_sigterm, default_daymark, free_port, run
from harness.fixtures.tls import EC, Certificates, TlsMember
from harness.fixtures.waiting import DEADLINE_SECONDS, eventually

ETCD = f"{TOOLS}/etcd-3.7"
# Events get leases as short as the one with which an API server announces itself.
LEASE_SECONDS = 15
# A stop of the command outlasts the leases, but not the history.
STOP_SECONDS = 18
COMPACTION_SECONDS = 40
READS = {"Range", "RangeStream", "Watch", "Status", "Snapshot", "MemberList", "LeaseLeases", "LeaseTimeToLive"}
WRITES_OF_API_SERVER = {"Txn", "LeaseGrant", "Compact"}


def etcdctl(store: Server, files: Certificates, *words: str) -> str:
    return run([f"{ETCD}/etcdctl", "--endpoints", store.client_url(), *files.client_flags("client"), "--command-timeout=1m", *words])


class Shadow:
    """The command, and the member that has its copy."""

    def __init__(self, program: str, name: str, etcd: Server, files: Certificates, cleanup: contextlib.ExitStack) -> None:
        self.copy = TlsMember("daymark", program, files.directory, name, files)
        cleanup.callback(self.copy.kill)
        self.cleanup = cleanup
        self.migrate = [program, "migrate", "--endpoints", etcd.client_url(), "--to", self.copy.client_url(), *files.client_flags("client")]
        self.log = Path(files.directory, f"{name}.log")
        self.port, keeper = free_port()
        keeper.close()
        self.peak_bytes = 0
        snapshot = f"{files.directory}/{name}.db"
        self.start("--snapshot", snapshot)
        self.says("Waiting for the new cluster")
        run([program, "snapshot", "restore", snapshot, "--data-dir", self.copy.dir, "--name", name,
             "--initial-advertise-peer-urls", self.copy.peer_url(), "--initial-cluster", f"{name}={self.copy.peer_url()}"])
        self.copy.start()
        self.compares()

    def start(self, *flags: str) -> None:
        command = [*self.migrate, "--shadow", "--compare-every=5s", f"--listen-metrics=127.0.0.1:{self.port}", *flags]
        with self.log.open("w") as log:
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.cleanup.callback(self.process.kill)

    def says(self, text: str, times: int = 1) -> None:
        eventually(text, lambda: self.log.read_text().count(text) >= times or self.process.poll() is not None)
        assert self.process.poll() is None, self.log.read_text()

    def compares(self) -> None:
        """Waits for another comparison, which has to find no difference."""
        self.says("compared: ", self.log.read_text().count("compared: ") + 1)
        with urllib.request.urlopen(f"http://127.0.0.1:{self.port}/metrics", timeout=DEADLINE_SECONDS) as response:
            page = response.read().decode()
        assert metric(page, "daymark_shadow_differences") == 0 and "differ" not in self.log.read_text(), self.log.read_text()
        assert metric(page, "daymark_shadow_comparisons_total") > 0
        (peak,) = re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{self.process.pid}/status").read_text())
        self.peak_bytes = max(self.peak_bytes, int(peak) * 1024)

    def ends_with(self, code: int) -> str:
        assert self.process.wait(DEADLINE_SECONDS) == code, self.log.read_text()
        return self.log.read_text()

    def stop(self) -> str:
        self.process.terminate()
        return self.ends_with(0)


def write(api: ApiServer, rate: float, is_over: threading.Event) -> None:
    """Creates Events, and creates, changes and deletes ConfigMaps. Requests fail while etcd restarts."""
    for number in itertools.count():
        config_map = {"metadata": {"name": f"map-{number}"}, "data": {"text": "x" * (number % 50 * 100)}}
        event = {"metadata": {"name": f"event-{number}"}, "involvedObject": {"namespace": "default"}}
        for method, path, body in [("POST", CONFIG_MAPS, config_map), ("POST", "/api/v1/namespaces/default/events", event),
                                   ("PUT", f"{CONFIG_MAPS}/map-{number}", config_map | {"data": {"text": "y" * 1000}}),
                                   ("DELETE", f"{CONFIG_MAPS}/map-{number // 2}", {})]:
            if is_over.wait(1 / rate):
                return
            with contextlib.closing(api.connect()) as connection, contextlib.suppress(OSError, http.client.HTTPException):
                connection.request(method, path, json.dumps(body), {"Content-Type": "application/json"})
                connection.getresponse().read()


def check_calls(etcd: Server, allowed: set[str]) -> None:
    """All calls since etcd's start."""
    called = set(re.findall(r'(?m)^grpc_server_started_total\{grpc_method="(\w+)".* [1-9]\S*$', etcd.metrics()))
    assert "Range" in called and called <= allowed, f"etcd was called with {called - allowed}"


def proposals(etcd: Server) -> float:
    return metric(etcd.metrics(), "etcd_server_proposals_committed_total")


def inject(fault: str, shadow: Shadow, etcd: Server, how: signal.Signals) -> None:
    print(time.strftime("%H:%M:%S"), fault, flush=True)
    if fault == "the command is stopped":
        assert "paused the copy" in shadow.stop()
        time.sleep(STOP_SECONDS)
        shadow.start()
    elif fault == "the command is killed":
        shadow.process.kill()
        shadow.process.wait()
        shadow.start()
    else:
        check_calls(etcd, READS | WRITES_OF_API_SERVER)
        member = etcd if fault == "etcd restarts" else shadow.copy
        member.stop(how)
        member.start()
    shadow.compares()


def check(options: argparse.Namespace, files: Certificates, cleanup: contextlib.ExitStack) -> None:
    etcd = TlsMember("etcd", f"{ETCD}/etcd", files.directory, "etcd", files)
    api = ApiServer(KUBE_APISERVER, files.directory, [etcd], files)
    api.flags += [f"--event-ttl={LEASE_SECONDS}s", f"--etcd-compaction-interval={COMPACTION_SECONDS}s"]
    cleanup.callback(etcd.kill)
    cleanup.callback(api.kill)
    etcd.start()
    lease = etcdctl(etcd, files, "lease", "grant", "86400").split()[1]
    etcdctl(etcd, files, "put", "session", "kept", "--lease", lease)
    etcd.kill()
    etcd.start()

    # Without other clients, every entry of etcd's log would be the command's.
    before = proposals(etcd)
    shadow = Shadow(options.daymark, "copy", etcd, files, cleanup)
    shadow.stop()
    shadow.start()
    shadow.compares()
    assert proposals(etcd) == before, "the command has added to etcd's log"
    check_calls(etcd, READS)

    api.start()
    is_over = threading.Event()
    cleanup.callback(is_over.set)
    threading.Thread(target=write, args=[api, options.rate, is_over], daemon=True).start()
    chance = random.Random(options.seed)
    faults = ["the command is stopped", "the command is killed", "etcd restarts", "the copy restarts"]
    end = time.monotonic() + options.minutes * 60
    count = 0
    while time.monotonic() < end:
        for fault in chance.sample(faults, len(faults)):
            # A longer run also has longer calm periods.
            time.sleep(chance.uniform(0, 2 * options.minutes))
            inject(fault, shadow, etcd, chance.choice([signal.SIGTERM, signal.SIGKILL]))
            count += 1
    eventually("a compaction reaches the copy", lambda: metric(shadow.copy.metrics(), "etcd_debugging_mvcc_compact_revision") > 1)
    is_over.set()
    api.kill()
    eventually("the leases of the Events end", lambda: "found 1 leases" in etcdctl(etcd, files, "lease", "list"), pause=1)

    before = proposals(etcd)
    summary = shadow.stop()
    print(summary[summary.index("Shadowed for"):])
    assert "keys were equal" in summary and "?" not in summary and "warning" not in summary, summary
    original, copy = (json.loads(etcdctl(store, files, "get", "", "--from-key", "--consistency=s", "-w=json")) for store in (etcd, shadow.copy))
    assert original["kvs"] == copy["kvs"] and original["header"]["revision"] == copy["header"]["revision"], "the stores differ"
    assert any(pair["version"] > 1 for pair in original["kvs"])

    second = Shadow(options.daymark, "second", etcd, files, cleanup)
    etcdctl(second.copy, files, "put", "/registry/planted", "difference")
    assert "the key /registry/planted" in second.ends_with(1), second.log.read_text()
    third = Shadow(options.daymark, "third", etcd, files, cleanup)
    third.copy.kill()
    third.process.terminate()
    assert "not known to be current" in third.ends_with(1), third.log.read_text()
    assert proposals(etcd) == before, "the command has added to etcd's log"
    check_calls(etcd, READS | WRITES_OF_API_SERVER)

    assert "switched at revision" in run([*shadow.migrate, "--switch"])
    assert "TTL(86400s)" in etcdctl(shadow.copy, files, "lease", "timetolive", lease)
    print(f"passed: {len(copy['kvs'])} keys are equal at revision {copy['header']['revision']}, after {count} restarts; "
          f"the command's peak memory was {shadow.peak_bytes / 2**20:.0f} MiB")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--daymark", metavar="FILE", default=default_daymark())
    parser.add_argument("--minutes", type=float, default=30, help="no round of the four faults starts later")
    parser.add_argument("--rate", type=float, default=20, help="the API server's requests per second")
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    clean_up_at_sigterm()
    with tempfile.TemporaryDirectory(prefix="daymark-shadow-") as directory, contextlib.ExitStack() as cleanup:
        check(options, Certificates(directory, EC), cleanup)


if __name__ == "__main__":
    main()
