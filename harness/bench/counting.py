"""Members whose work is counted, for guard.py.

What a member does for a request depends on the order in which its threads run: a thread that is still awake needs no
wake-up, and requests that arrive together share a batch. So this module fixes the order. Members, clients and the
network between the members all run on one core under SCHED_FIFO. There a thread runs until it waits, or until a thread
of a higher priority is ready. Other programs and the speed of the machine do not change that order.
"""
import collections
import contextlib
import enum
import multiprocessing
import os
import pathlib
import re
import selectors
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator, Sequence
from multiprocessing.connection import Connection, wait

from harness.fixtures.gateway import call
from harness.fixtures.members import PORTS, Server
from harness.fixtures.waiting import polls

# So many clusters are counted at a time, each by its own process and on its own core.
CORES = sorted(os.sched_getaffinity(0))[-2:]
# Seconds until a client or a tool is stopped.
COMMAND_SECONDS_MAX = 120
STOP_SIGNALS = {signal.SIGINT, signal.SIGTERM}
# A frame between members begins with the length of its payload, a checksum and a tag (docs/formats/peer.md).
FRAME_HEADER_BYTES = 9
FLAGS = [
    # Without these two, the member would adapt to the machine.
    "--daymark-net-threads=1",
    f"--daymark-memory-budget-bytes={400 << 20}",
    # Without these, a slow machine would send more heartbeats and log more warnings for each request.
    "--heartbeat-interval=1000",
    "--election-timeout=5000",
    "--warning-apply-duration=1m",
    "--warning-unary-request-duration=1m",
]

Counts = collections.Counter[str]


def allocator_settings(binary: str) -> str:
    """By default, jemalloc returns memory as time passes: more often for a request on a slow machine."""
    settings = "MALLOC_CONF=background_thread:false,dirty_decay_ms:-1"
    # Since 5.3.1 it also trims its caches by the clock. The prebuilt 5.3.0 does not, and complains about this option.
    option = "experimental_tcache_gc"
    with open(binary, "rb") as program:
        return f"{settings},{option}:false" if option.encode() in program.read() else settings


class Priority(enum.IntEnum):
    """Who runs first."""
    # It sends its next request only when the members have nothing left to do.
    LONE_CLIENT = 1
    # It delivers a message only when the members have dealt with the one before.
    RELAY = 2
    MEMBER = 3
    # It sends all that it can before a member reads anything, so that the member is never short of requests.
    BUSY_CLIENT = 4


def run_job[Result](job: Callable[[], Result], share: int, sender: Connection) -> None:
    """Runs in a new process, with a core and ports that no other job uses."""
    # Only the parent stops this process, so that no second signal interrupts its clean-up.
    os.setpgrp()
    signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
    PORTS[:] = PORTS[share :: len(CORES)]
    CORES[:] = [CORES[share]]
    sender.send(job())


def run_on_cores[Result](jobs: Sequence[Callable[[], Result]]) -> list[Result]:
    """Runs one job at a time on each core. A failure or a signal stops them all.

    Each job has a process. Threads would not do: a relay that waits for Python's lock lets its client overtake it.
    """
    context = multiprocessing.get_context("fork")
    waiting = collections.deque(enumerate(jobs))
    free = list(range(len(CORES)))
    running: dict[Connection, tuple[int, int]] = {}
    results: dict[int, Result] = {}
    try:
        while waiting or running:
            while waiting and free:
                (number, job), share = waiting.popleft(), free.pop()
                receiver, sender = context.Pipe(duplex=False)
                # A signal during the fork would leave a child that active_children() does not know.
                signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
                with sender:
                    context.Process(target=run_job, args=(job, share, sender)).start()
                signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
                running[receiver] = number, share
            ready = wait(running)
            for receiver in [each for each in running if each in ready]:
                number, share = running.pop(receiver)
                with receiver:
                    results[number] = receiver.recv()
                free.append(share)
    except EOFError:
        sys.exit("A measurement has failed.")
    finally:
        for child in context.active_children():
            if len(results) < len(jobs):
                child.terminate()
            child.join()
    return [results[number] for number in range(len(jobs))]


def in_order(priority: Priority, command: Sequence[str]) -> list[str]:
    """The command, changed to run on the common core with this priority."""
    return ["taskset", "--cpu-list", str(CORES[-1]), "chrt", "--fifo", str(priority.value), *command]


def run_bounded(command: Sequence[str]) -> str:
    """Runs a client or a tool. Returns all that it printed."""
    # Go's garbage collector and its preemption would interrupt etcd's client at times that depend on the machine.
    environment = {**os.environ, "GOGC": "off", "GOMAXPROCS": "1", "GODEBUG": "asyncpreemptoff=1"}
    done = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
                          text=True, errors="replace", env=environment, timeout=COMMAND_SECONDS_MAX, check=False)
    if done.returncode != 0:
        sys.exit(f"{' '.join(command)} failed:\n{done.stdout}")
    return done.stdout


class Relay(threading.Thread):
    """The network between the members. It passes their frames on and counts them."""

    def __init__(self) -> None:
        super().__init__(daemon=True)
        self.frames = 0
        self.selector = selectors.DefaultSelector()
        self.stopping, self.stopped = socket.socketpair()
        self.selector.register(self.stopped, selectors.EVENT_READ)
        # For each listener, the port that it leads to.
        self.targets: dict[socket.socket, int] = {}
        # For each end of a connection, the other end and the bytes of a frame that is not yet complete.
        self.ends: dict[socket.socket, tuple[socket.socket, bytearray]] = {}

    def port_for(self, target: int) -> int:
        """Opens a port that leads to the port `target`."""
        listener = socket.create_server(("127.0.0.1", 0))
        self.targets[listener] = target
        self.selector.register(listener, selectors.EVENT_READ, listener)
        return int(listener.getsockname()[1])

    def run(self) -> None:
        os.sched_setaffinity(0, {CORES[-1]})
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(Priority.RELAY))
        while True:
            for key, _ in self.selector.select():
                if key.fileobj is self.stopped:
                    return
                if key.data in self.targets:
                    self.accept(key.data)
                elif key.data in self.ends:
                    self.pass_on(key.data)

    def accept(self, listener: socket.socket) -> None:
        near, _ = listener.accept()
        try:
            far = socket.create_connection(("127.0.0.1", self.targets[listener]))
        except OSError:
            near.close()  # that member has ended
            return
        for end, other in (near, far), (far, near):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self.ends[end] = other, bytearray()
            self.selector.register(end, selectors.EVENT_READ, end)

    def pass_on(self, end: socket.socket) -> None:
        other, pending = self.ends[end]
        try:
            received = end.recv(1 << 16)
            other.sendall(received)
        except OSError:
            received = b""
        if not received:
            for closed in end, other:
                self.selector.unregister(closed)
                del self.ends[closed]
                closed.close()
        pending += received
        while len(pending) >= (size := FRAME_HEADER_BYTES + int.from_bytes(pending[:4], "little")):
            del pending[:size]
            self.frames += 1

    def stop(self) -> None:
        self.stopping.close()
        if self.is_alive():
            self.join()
        for opened in (*self.targets, *self.ends, self.stopped):
            opened.close()
        self.selector.close()


class Member(Server):
    """A member that runs at full speed. The kernel counts the wake-ups of its threads."""

    def __init__(self, binary: str, root: str, name: str, relay: Relay) -> None:
        super().__init__("daymark", binary, root, name, flags=FLAGS)
        self.relayed = relay.port_for(self.peer)
        self.total = Counts()

    def advertised_peer_url(self) -> str:
        return f"{self.scheme}://127.0.0.1:{self.relayed}"

    def wrapper(self) -> list[str]:
        """The program that runs the member, if any."""
        return []

    def command(self) -> list[str]:
        return in_order(Priority.MEMBER, ["env", allocator_settings(self.binary), *self.wrapper(), *super().command()])

    def wait_for_peer_port(self) -> None:
        for _ in polls(COMMAND_SECONDS_MAX, pause=0.02):
            if self.running().poll() is not None:
                break
            with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self.peer)):
                return
        self.give_up("does not listen for other members")

    def leads(self) -> bool:
        # Not from /metrics: that reads the kernel's vDSO, which valgrind has unmapped, and so ends the member.
        status = call(self, "maintenance/status", {})
        return bool(status["leader"] == status["header"]["member_id"])

    def counts(self) -> Counts:
        """The counts since its start."""
        for status in pathlib.Path(f"/proc/{self.running().pid}/task").glob("*/status"):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # the thread has ended meanwhile
                waits = status.read_text().split("\nvoluntary_ctxt_switches:")[1].split()[0]
                self.total[status.parent.name] = int(waits)
        return Counts(wake_ups=self.total.total())


class TracedMember(Member):
    """A member whose system calls valgrind lists. callgrind could count them too, but it is so slow that the member's
    timers would make more calls than some loads."""
    # A call that waits has a second line, with "..." for its name. Reading the clock is a call only under valgrind.
    CALL = re.compile(rb"^SYSCALL\S+\( *\d+\) (?!\.\.\.|sys_(?:clock_gettime|gettimeofday|time)\b)", re.MULTILINE)
    read_bytes = 0

    def wrapper(self) -> list[str]:
        return ["valgrind", "--tool=none", "--vgdb=no", "--trace-syscalls=yes", f"--log-file={self.dir}.calls"]

    def counts(self) -> Counts:
        with open(f"{self.dir}.calls", "rb") as calls:
            calls.seek(self.read_bytes)
            lines = calls.read().rpartition(b"\n")[0]
        self.read_bytes += len(lines)
        self.total["system_calls"] += len(self.CALL.findall(lines))
        return self.total.copy()


class SimulatedMember(Member):
    """A member whose instructions callgrind counts. It shows the program the same processor on all machines that have
    AVX2, so the libraries choose the same code."""
    dumps = 0

    def wrapper(self) -> list[str]:
        return ["valgrind", "--tool=callgrind", f"--callgrind-out-file={self.dir}.profile", "--compress-strings=no",
                f"--vgdb-prefix={self.dir}.vgdb"]

    def counts(self) -> Counts:
        run_bounded(["vgdb", f"--vgdb-prefix={self.dir}.vgdb", f"--pid={self.running().pid}", "dump"])
        self.dumps += 1
        dump = pathlib.Path(f"{self.dir}.profile.{self.dumps}").read_bytes()
        self.total["instructions"] += sum(map(int, re.findall(rb"\ntotals: (\d+)", dump)))
        # Each caller of memcpy has three lines: the name, the number of calls, and a position with their instructions.
        # From 8 KiB on, memcpy is one instruction that repeats for each byte, and callgrind counts each repetition.
        for caller in dump.split(b"\nfn=")[1:]:
            copied = sum(map(int, re.findall(rb"\ncfn=__mem(?:cpy|move)_.*\ncalls=.*\n\S+ (\d+)", caller)))
            self.total["copying"] += copied
            # Whether jemalloc can grow a large buffer in place depends on its neighbours, which differ from run to run.
            if re.match(rb"\w*large_ralloc\b", caller):
                self.total["instructions"] -= copied
        return self.total.copy()


class Cluster:
    """Running members, and the relay between them."""

    def __init__(self, members: Sequence[Member], relay: Relay) -> None:
        self.members, self.relay = members, relay
        self.leader = next(member for member in members if member.leads())

    def counts(self) -> Counts:
        """The counts of all members together, since their start."""
        return sum((member.counts() for member in self.members), Counts(messages=self.relay.frames))


@contextlib.contextmanager
def cluster(kind: type[Member], size: int, binary: str) -> Iterator[Cluster]:
    """A new cluster. Its files are in memory, so that no thread waits for a disk."""
    with contextlib.ExitStack() as stack:
        root = stack.enter_context(tempfile.TemporaryDirectory(prefix="daymark-guard-", dir="/dev/shm"))
        relay = Relay()
        stack.callback(relay.stop)
        members = [kind(binary, root, f"m{number}", relay) for number in range(size)]
        for member in members:
            stack.callback(member.kill)
            member.spawn(members)
        # The first election must reach all members, because the next one comes only after the long timeout.
        for member in members:
            member.wait_for_peer_port()
        relay.start()
        for member in members:
            member.wait()
        yield Cluster(members, relay)
