"""Servers under measurement: starts and stops an etcd or a Daymark on free loopback ports, loads it with `daymark bench`, reads
its CPU time, memory and disk use, and collects figures. Shared by the scripts that measure."""
import argparse
import collections
import contextlib
import ctypes
import functools
import glob
import json
import os
import pathlib
import platform
import random
import re
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, BinaryIO, NoReturn

# What `daymark bench --json` writes.
Report = dict[str, Any]

TOOLS = os.environ.get("DAYMARK_TOOLS_DIR", os.path.expanduser("~/.cache/daymark-tools"))

# The settings that we give etcd for a large store, beyond its defaults: no log line for each slow request, and no
# copy of the database for a follower that is briefly behind.
ETCD_TUNING = ("--log-level=error", "--snapshot-catchup-entries=20000")

# Last lines of a server's log that are shown when it does not start.
LOG_LINES_SHOWN = 20

# The ports that this process may give to members.
PORTS = list(range(14_000, 22_000))


def clean_up_at_sigterm() -> None:
    """Lets SIGTERM end the script as an exception does, so that it stops its servers and removes their files. A second SIGTERM,
    as `timeout` sends it, is ignored: it would interrupt that."""
    def leave(number: int, _: object) -> None:
        signal.signal(number, signal.SIG_IGN)
        sys.exit(128 + number)

    signal.signal(signal.SIGTERM, leave)


def free_port() -> tuple[int, socket.socket]:
    """A port below the range of outgoing connections, so that a member finds it free again after a restart, and a socket that
    reserves it until the member starts."""
    while True:
        port, keeper = random.choice(PORTS), socket.socket()
        try:
            keeper.bind(("127.0.0.1", port))
            return port, keeper
        except OSError:
            keeper.close()


def default_daymark() -> str:
    """The binary that the release build makes."""
    target = os.environ.get("CARGO_TARGET_DIR", os.path.expanduser("~/.cache/daymark-target"))
    return os.path.join(target, "release", "daymark")


def version_of(binary: str) -> str:
    """The server's own version: Daymark names etcd's before it."""
    done = subprocess.run([binary, "--version"], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    found = re.findall(r"(?:etcd|Daymark) Version: (\S+)", done.stdout)
    return found[-1] if found else "unknown"


class Server:
    """One member on free loopback ports with its data directory."""
    scheme = "http"

    def __init__(self, kind: str, binary: str, root: str, name: str = "m", quota_bytes: int = 8 << 30,
                 flags: Iterable[str] = ()) -> None:
        self.kind, self.binary, self.name, self.quota_bytes = kind, binary, name, quota_bytes
        self.flags = list(flags)
        self.dir = os.path.join(root, f"{kind}-{name}")
        (self.client, client_keeper), (self.peer, peer_keeper) = free_port(), free_port()
        self.keepers = [client_keeper, peer_keeper]
        self.process: subprocess.Popen[bytes] | None = None
        self.log: BinaryIO | None = None

    def peer_url(self) -> str:
        return f"{self.scheme}://127.0.0.1:{self.peer}"

    def advertised_peer_url(self) -> str:
        """Where the other members reach it."""
        return self.peer_url()

    def client_url(self) -> str:
        return f"{self.scheme}://{self.address()}"

    def metrics_url(self) -> str:
        """Where it serves /health and /metrics."""
        return self.client_url()

    def address(self) -> str:
        return f"127.0.0.1:{self.client}"

    def start(self) -> float:
        """Returns the seconds until it is healthy."""
        started = time.monotonic()
        self.spawn([self])
        self.wait()
        return time.monotonic() - started

    def spawn(self, members: Iterable["Server"]) -> None:
        while self.keepers:
            self.keepers.pop().close()
        self.cluster = ",".join(f"{member.name}={member.advertised_peer_url()}" for member in members)
        self.log = open(self.dir + ".log", "ab")  # noqa: SIM115 -- stop() closes it
        self.process = subprocess.Popen(self.command(), stdout=self.log, stderr=self.log, stdin=subprocess.DEVNULL)

    def command(self) -> list[str]:
        client = self.client_url()
        return [self.binary, "--name", self.name, "--data-dir", self.dir, "--listen-client-urls", client,
                "--advertise-client-urls", client, "--listen-peer-urls", self.peer_url(),
                "--initial-advertise-peer-urls", self.advertised_peer_url(), "--initial-cluster", self.cluster,
                "--quota-backend-bytes", str(self.quota_bytes), *self.flags]

    def running(self) -> subprocess.Popen[bytes]:
        """The process, between `spawn` and `stop`."""
        assert self.process, f"{self.name} is not running"
        return self.process

    def wait(self) -> None:
        started = time.monotonic()
        while True:
            try:
                with urllib.request.urlopen(self.metrics_url() + "/health", timeout=2) as answer:
                    if json.load(answer).get("health") in ("true", True):
                        return
            except OSError:
                pass
            if self.running().poll() is not None:
                self.give_up(f"ended with {self.running().returncode}")
            if time.monotonic() - started > 120:
                self.give_up("is not healthy after 120 s")
            time.sleep(0.005)

    def give_up(self, why: str) -> NoReturn:
        """Ends the script with the last lines of the server's log, because the log is removed."""
        with open(self.dir + ".log", errors="replace") as log:
            lines = "".join(collections.deque(log, LOG_LINES_SHOWN))
        sys.exit(f"{self.kind} {why}. The end of its log:\n{lines}")

    def stop(self, how: signal.Signals = signal.SIGTERM) -> None:
        if self.process and self.process.poll() is None:
            self.process.send_signal(how)
            try:
                self.process.wait(30)
            except subprocess.TimeoutExpired:
                self.process.kill()
                self.process.wait()
        self.process = None
        if self.log:
            self.log.close()
            self.log = None

    def kill(self) -> None:
        self.stop(signal.SIGKILL)

    def remove(self) -> None:
        self.stop()
        shutil.rmtree(self.dir, ignore_errors=True)

    def disk_bytes(self) -> int:
        total = 0
        for directory, _, files in os.walk(self.dir):
            for name in files:
                try:
                    total += os.stat(os.path.join(directory, name)).st_blocks * 512
                except FileNotFoundError:
                    pass  # the server has removed it meanwhile
        return total

    def cpu_seconds(self) -> float:
        """User and system time since its start."""
        clock = ctypes.c_int()
        if error := ctypes.CDLL(None).clock_getcpuclockid(self.running().pid, ctypes.byref(clock)):
            raise OSError(error, os.strerror(error))
        return time.clock_gettime(clock.value)

    def thread_nanos(self) -> collections.Counter[str]:
        """The CPU time of its present threads in nanoseconds, by name."""
        times: collections.Counter[str] = collections.Counter()
        for task in pathlib.Path(f"/proc/{self.running().pid}/task").iterdir():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                times[(task / "comm").read_text().strip()] += int((task / "schedstat").read_text().split()[0])
        return times

    def disk_read_bytes(self) -> int:
        """What it has read from the disk since its start, which excludes the page cache."""
        with open(f"/proc/{self.running().pid}/io") as counts:
            return next(int(line.split()[1]) for line in counts if line.startswith("read_bytes:"))

    def context_switches(self) -> int:
        """How often its present threads have left a core, because they waited or were interrupted."""
        total = 0
        for status in glob.glob(f"/proc/{self.running().pid}/task/*/status"):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError), open(status) as lines:
                total += sum(int(line.split()[1]) for line in lines if "ctxt_switches:" in line)
        return total

    def metrics(self) -> str:
        with urllib.request.urlopen(self.metrics_url() + "/metrics", timeout=10) as answer:
            return answer.read().decode()

    def leads(self) -> bool:
        return "etcd_server_is_leader 1\n" in self.metrics()

    def resident_bytes(self) -> int:
        return self.status_number("VmRSS") * 1024

    def peak_bytes(self) -> int:
        """Largest resident memory since its start."""
        return self.status_number("VmHWM") * 1024

    def status_number(self, name: str) -> int:
        with open(f"/proc/{self.running().pid}/status") as status:
            return next(int(line.split()[1]) for line in status if line.startswith(name + ":"))


def run(command: Sequence[str]) -> str:
    """Runs a load generator and returns what it printed on standard output."""
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace", check=False)
    if done.returncode != 0:
        sys.exit(f"{' '.join(command)} failed:\n{done.stdout}\n{done.stderr}")
    return done.stdout


class Cluster:
    """Running members of Daymark, which `cleanup` kills. `connection` has the flags that commands need to reach them."""

    def __init__(self, members: Sequence[Server], cleanup: contextlib.ExitStack, connection: Sequence[str] = ()) -> None:
        self.members, self.cleanup, self.connection = members, cleanup, connection
        for member in members:
            cleanup.callback(member.kill)
            member.spawn(members)
        for member in members:
            member.wait()
        self.endpoints = ",".join(member.client_url() for member in members)

    @functools.cached_property
    def leader(self) -> Server:
        """The member that led when this was first asked."""
        [leader] = (member for member in self.members if member.leads())
        return leader

    def daymark(self, *arguments: str, at: Server | None = None) -> str:
        """Runs a command at one member, or with the endpoints of all."""
        endpoints = at.client_url() if at else self.endpoints
        return run([self.members[0].binary, *arguments, "--endpoints", endpoints, *self.connection])

    def add_replica(self, replica: Server) -> Server:
        self.daymark("member", "add", replica.name, "--replica", "--peer-urls", replica.advertised_peer_url(), at=self.leader)
        replica.flags = ["--initial-cluster-state=existing"]
        self.cleanup.callback(replica.kill)
        replica.spawn([*self.members, replica])
        replica.wait()
        return replica


def bench(options: argparse.Namespace, members: Sequence[Server], *load: object) -> Report:
    """Loads all members of a cluster with `daymark bench`. Returns the report."""
    with tempfile.NamedTemporaryFile(suffix=".json") as out:
        run([options.daymark, "bench", *map(str, load), "--disposable", "--json", out.name,
             "--endpoints", ",".join(member.client_url() for member in members),
             "--pid", ",".join(str(member.running().pid) for member in members)])
        return json.load(out)


def figures(report: Report) -> dict[str, float]:
    """The figures of a report that are compared. CPU, memory and written bytes are those of all members together."""
    latency, servers = report["latency_micros"], report["servers"]
    return {
        "seconds": report["elapsed_seconds"],
        "per_second": report["per_second"],
        "p50_us": latency["p50"],
        "p99_us": latency["p99"],
        "p999_us": latency["p999"],
        "cpu_us": sum(server["cpu_micros_per_op"] for server in servers),
        "load_generator_cpu_us": report["harness"]["cpu_micros_per_op"],
        "resident_mb": sum(server["resident_bytes_after"] for server in servers) / 1e6,
        "written_mb": sum(server["written_bytes"] for server in servers) / 1e6,
    }


class Results:
    """The figures of all rounds, by load, figure and side. A side is what is compared: `etcd` and `daymark`, for example."""

    def __init__(self) -> None:
        self.loads: dict[str, dict[str, dict[str, list[float]]]] = {}

    def add(self, side: str, load: str, values: Mapping[str, float]) -> None:
        for figure, value in values.items():
            self.loads.setdefault(load, {}).setdefault(figure, {}).setdefault(side, []).append(float(f"{value:.5g}"))
        shown = "  ".join(f"{figure}={value:.4g}" for figure, value in values.items())
        print(f"{side:8} {load:18} {shown}", file=sys.stderr, flush=True)

    def median(self, load: str, figure: str, side: str) -> float:
        return statistics.median(self.loads[load][figure][side])

    def table(self, control: str, side: str) -> str:
        """The medians of two sides and their ratios, in Markdown."""
        rows = [f"{machine()}:\n\n| load | figure | {control} | {side} | ratio |\n|---|---|---|---|---|"]
        for load, figures in self.loads.items():
            for figure in (figure for figure, sides in figures.items() if {control, side} <= sides.keys()):
                first, second = self.median(load, figure, control), self.median(load, figure, side)
                rows.append(f"| {load} | {figure} | {first:.4g} | {second:.4g} | {f'{second / first:.2f}' if first else ''} |")
        return "\n".join(rows)

    def write(self, path: str, about: Mapping[str, Any]) -> None:
        """Writes all figures, and what they were measured with, as JSON."""
        about = {**about, "date": time.strftime("%Y-%m-%d"), "machine": machine(), "commit": commit()}
        with open(path, "w") as out:
            json.dump({**about, "loads": self.loads}, out, indent=1)
            out.write("\n")


def machine() -> str:
    """The processor, memory and kernel of this machine."""
    with open("/proc/cpuinfo") as info:
        processor = re.search(r"^model name\s*: (.*)", info.read(), re.MULTILINE)
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    return (f"{os.cpu_count()} cores ({processor[1] if processor else platform.machine()}), {memory:.0f} GiB of memory, "
            f"Linux {platform.release()}")


def commit() -> str:
    """The commit of this source tree, with a mark if files were changed since."""
    done = subprocess.run(["git", "-C", os.path.dirname(os.path.abspath(__file__)), "describe", "--always", "--dirty"],
                          stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True, check=False)
    return done.stdout.strip() or "unknown"


def most(is_carried: Callable[[int], bool], first: int) -> int:
    """The largest load that is carried, to an eighth. The search doubles it from `first` on, and then bisects."""
    carried, too_much = 0, first
    # One disturbed probe would cap the whole search.
    while is_carried(too_much) or is_carried(too_much):
        carried, too_much = too_much, 2 * too_much
    for _ in range(3):
        load = (carried + too_much) // 2
        carried, too_much = (load, too_much) if is_carried(load) else (carried, load)
    return carried
