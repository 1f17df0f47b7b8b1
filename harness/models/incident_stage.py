"""The cluster on which incidents.py stages its faults, and the means to cause and to end each of them."""
import contextlib
import os
import shutil
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Sequence

from harness.fixtures.gateway import Failed, call, encoded, prefix
from harness.fixtures.members import Server, free_port, run
from harness.fixtures.tls import EC, Certificates

NAMES = ("a", "b", "c")
TENANT = "blue"
QUOTA_BYTES = 16 << 20
FLOODED = "pods/"
# Each member has a volume of its own, in a mount namespace that outlives the member's process.
UNSHARE = ["unshare", "--mount"] if os.geteuid() == 0 else ["unshare", "--map-root-user", "--mount"]
MOUNT = ["sh", "-c", 'mount -t tmpfs -o size=1g none "$0" && echo && exec cat']


class Member(Server):
    """A member with TLS between the peers, which reach it through a relay."""

    def __init__(self, stage: Stage, name: str) -> None:
        super().__init__("daymark", stage.program, stage.directory, name, QUOTA_BYTES)
        self.stage, self.volume, self.is_cut_off = stage, self.dir, False
        self.source = f"127.0.0.{10 + NAMES.index(name)}"
        os.mkdir(self.volume)
        self.holder = stage.cleanup.enter_context(
            subprocess.Popen([*UNSHARE, *MOUNT, self.volume], stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert self.holder.stdout and self.holder.stdout.readline(), "no volume can be mounted"
        self.dir, self.hung_file = f"{self.volume}/data", f"{self.volume}.hung"
        self.relay_port, self.relay = free_port()
        self.relay.listen()
        stage.cleanup.callback(self.relay.close)
        stage.cleanup.callback(self.relay.shutdown, socket.SHUT_RDWR)
        self.issue(days=90)
        self.flags = stage.certificates.server_flags(name, "--peer-")
        threading.Thread(target=self.accept, daemon=True).start()

    def peer_url(self) -> str:
        return f"https://127.0.0.1:{self.peer}"

    def advertised_peer_url(self) -> str:
        return f"https://127.0.0.1:{self.relay_port}"

    def command(self) -> list[str]:
        spaces = ["--mount"] if os.geteuid() == 0 else ["--user", "--mount", "--preserve-credentials"]
        return ["nsenter", f"--target={self.holder.pid}", *spaces, "env", f"LD_PRELOAD={self.stage.library}",
                f"HUNG_WHILE={self.hung_file}", f"CONNECT_FROM={self.source}", *super().command()]

    def on_volume(self, name: str) -> str:
        return f"/proc/{self.holder.pid}/root{self.volume}/{name}"

    def issue(self, days: int) -> None:
        """Gives it a new certificate. With 0 days, that expires at once."""
        self.stage.certificates.issue(self.name, f"/CN={self.name}", days)

    def accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                near, (source, _) = self.relay.accept()
                threading.Thread(target=self.relay_one, args=(near, source), daemon=True).start()

    def relay_one(self, near: socket.socket, source: str) -> None:
        ends = [self, *(it for it in self.stage.members if it.source == source)]
        with near, contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self.peer)) as far:
            self.stage.links.append((ends, near))
            back = threading.Thread(target=pump, args=(far, near, ends), daemon=True)
            back.start()
            pump(near, far, ends)
            back.join()


def pump(source: socket.socket, target: socket.socket, ends: Sequence[Member]) -> None:
    """Passes bytes on. While one of the `ends` is cut off, they are lost."""
    with contextlib.suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(1 << 18):
            if not any(member.is_cut_off for member in ends):
                target.sendall(data)
    for end in (source, target):
        with contextlib.suppress(OSError):
            end.shutdown(socket.SHUT_RDWR)


class Stage:
    """Three members and a tenant. Each of the two stores has keys, and a bookmark that must survive."""

    def __init__(self, program: str, library: str, directory: str, cleanup: contextlib.ExitStack) -> None:
        self.program, self.library, self.directory, self.cleanup = program, library, directory, cleanup
        self.certificates = Certificates(directory, EC, subjects={})
        self.links: list[tuple[list[Member], socket.socket]] = []
        self.members: list[Member] = []
        self.members += [Member(self, name) for name in NAMES]
        self.flood: subprocess.Popen[bytes] | None = None
        for member in self.members:
            cleanup.callback(member.kill)
            member.spawn(self.members)
        cleanup.callback(self.stop_flood)
        for member in self.members:
            member.wait()
        self.endpoints = ",".join(member.client_url() for member in self.members)
        self.must("tenant", "create", TENANT, "--open", "--allow-unprotected", f"--quota-bytes={QUOTA_BYTES}")
        for tenant in ("", TENANT):
            for part in range(10):
                puts = [{"request_put": {"key": encoded(f"{FLOODED}{part}-{number}"), "value": encoded("x" * 2000)}}
                        for number in range(100)]
                call(self.members[0], "kv/txn", {"success": puts}, tenant)
            call(self.members[0], "bookmark/create", {"name": "scheduler", **prefix("quiet/")}, tenant)

    def daymark(self, *words: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run([self.program, "--endpoints", self.endpoints, *words], stdin=subprocess.DEVNULL,
                              capture_output=True, text=True, timeout=120, check=False)

    def must(self, *words: str) -> str:
        return run([self.program, "--endpoints", self.endpoints, *words])

    def break_links(self, member: Member) -> None:
        for ends, near in list(self.links):
            with contextlib.suppress(OSError):
                if member in ends:
                    near.shutdown(socket.SHUT_RDWR)

    def serves(self, member: Member, tenant: str) -> bool:
        """Whether a client of this member can write and read."""
        try:
            call(member, "kv/put", {"key": encoded("probe"), "value": encoded("1")}, tenant, timeout=3)
            call(member, "kv/range", {"key": encoded("probe")}, tenant, timeout=3)
        except Failed:
            return False
        return True

    def cause_in_store(self, fault: str, tenant: str) -> None:
        first = self.members[0]
        if fault == "quota":
            with contextlib.suppress(Failed):
                for _ in range(100):
                    call(first, "kv/put", {"key": encoded("blob"), "value": encoded(os.urandom(900_000))}, tenant)
        elif fault == "bookmark":
            call(first, "bookmark/delete", {"name": "scheduler"}, tenant)
            call(first, "bookmark/create", {"name": "scheduler", **prefix("jobs/"), "max_lag": {"revisions": 1}}, tenant)
            for _ in range(3):
                call(first, "kv/put", {"key": encoded("jobs/1")}, tenant)
        else:
            assert fault == "flood", fault
            load = f"bench range {FLOODED} --prefix --conns 2 --clients 400 --total 0 --duration 300 --allow-errors"
            words = [*load.split(), "--call-timeout=0.1", f"--endpoints={first.address()}", *[f"--tenant={tenant}"] * bool(tenant)]
            self.flood = subprocess.Popen([self.program, *words], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    def cause_on_member(self, fault: str, member: Member) -> None:
        if fault == "down":
            member.kill()
        elif fault == "frozen":
            member.running().send_signal(signal.SIGSTOP)
        elif fault == "cut-off":
            member.is_cut_off = True
        elif fault == "hung":
            open(member.hung_file, "w").close()
        elif fault == "damaged":
            member_id = call(member, "maintenance/status", {})["header"]["member_id"]
            call(member, "maintenance/alarm", {"action": "ACTIVATE", "alarm": "CORRUPT", "memberID": member_id})
        elif fault == "expired":
            member.issue(days=0)
            # The member has to read the file, and open connections would stay.
            time.sleep(3)
            self.break_links(member)
        else:
            assert fault == "full", fault
            with open(member.on_volume("other.log"), "wb", buffering=0) as other:
                # If the member takes some space meanwhile, the call takes none.
                while free := shutil.disk_usage(member.on_volume("")).free:
                    with contextlib.suppress(OSError):
                        os.posix_fallocate(other.fileno(), os.fstat(other.fileno()).st_size, free)

    def use_up_log(self) -> None:
        """Writes until no member can extend its log. The transactions change nothing."""
        never = [{"key": encoded("never"), "target": "VERSION", "version": "7"}]
        request = {"compare": never, "success": [{"request_put": {"key": encoded("never"), "value": encoded(bytes(1_000_000))}}]}
        for member in self.members:
            with contextlib.suppress(Failed):
                for _ in range(200):
                    call(member, "kv/txn", request, timeout=2)
                return

    def stop_flood(self) -> bool:
        flood, self.flood = self.flood, None
        if flood:
            flood.kill()
            flood.wait()
        return bool(flood)
