"""What take_overs.py, preflights.py and ways_back.py share: a cluster whose members run etcd or Daymark on the same directories,
and the loop that plays seeded rounds on such clusters."""
import abc
import argparse
import collections
import concurrent.futures
import contextlib
import functools
import glob
import itertools
import json
import os
import random
import shutil
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from harness import TOOLS
from harness.fixtures.gateway import EVERYTHING, Failed, decoded, encoded
from harness.fixtures.members import Server, clean_up_at_sigterm, default_daymark, run
from harness.fixtures.tls import EC, self_signed
from harness.models.take_over_clients import DEADLINE_SECS, Client, Dump, dump, eventually, random_call, repeated

VERSIONS = ("3.4", "3.5", "3.6", "3.7")
# The program with which each version restores a snapshot. Debian's etcdctl belongs to 3.4.
RESTORERS = {"3.4": "/usr/bin/etcdctl", "3.5": f"{TOOLS}/etcd-3.5/etcdctl", "3.6": f"{TOOLS}/etcd-3.6/etcdutl",
             "3.7": f"{TOOLS}/etcd-3.7/etcdutl"}
QUICK_ELECTIONS = ("--heartbeat-interval=40", "--election-timeout=400")
FAILURES_MAX = 10
# A key, and the revision at which it was put.
Write = tuple[str, str]


def copy(source: str, target: str) -> None:
    """Replaces the directory `target`. Most of a log is unused space, which is not copied."""
    shutil.rmtree(target, ignore_errors=True)
    os.makedirs(target)
    run(["cp", "-aT", "--sparse=always", source, target])


class Member(Server):
    """A member that runs either program on the same directory."""

    def __init__(self, root: str, name: str, flags: Sequence[str], variants: Sequence[str]) -> None:
        super().__init__("member", "", root, name, flags=flags)
        # Ports are free between two programs, so each of the rounds that run at a time has its own loopback address.
        self.host = f"127.{1 + (os.getpid() >> 16)}.{os.getpid() >> 8 & 255}.{os.getpid() & 255}"
        self.copies = f"{self.dir}-as-etcd-left-it"
        # Held during a write, so that it is known which program has acknowledged it.
        self.same_program = threading.Lock()
        # The flags that only one of the programs gets.
        self.flags_of: dict[str, list[str]] = {}
        self.proxy_url = ""
        self.has_tls = "TLS" in variants
        self.wal_dir = f"{self.dir}-wal" if "--wal-dir" in variants else f"{self.dir}/member/wal"
        self.place = [f"--wal-dir={self.wal_dir}"] if "--wal-dir" in variants else []
        self.flags += self.place
        if self.has_tls:
            self.flags += [f"--peer-cert-file={root}/peer.crt", f"--peer-key-file={root}/peer.key",
                           f"--peer-trusted-ca-file={root}/peer.crt", "--peer-client-cert-auth"]

    def peer_url(self) -> str:
        return f"{'https' if self.has_tls else 'http'}://{self.host}:{self.peer}"

    def advertised_peer_url(self) -> str:
        return self.proxy_url or self.peer_url()

    def spawn(self, members: Iterable[Server]) -> None:
        self.log_start = os.path.getsize(f"{self.dir}.log") if os.path.exists(f"{self.dir}.log") else 0
        super().spawn(members)

    def command(self) -> list[str]:
        return super().command() + self.flags_of.get(self.binary, [])

    def address(self) -> str:
        return f"{self.host}:{self.client}"

    def said(self) -> str:
        with open(f"{self.dir}.log", errors="replace") as log:
            return log.read()

    def said_since_start(self) -> str:
        return Path(f"{self.dir}.log").read_bytes()[self.log_start:].decode(errors="replace")

    def last_logged(self, field: str) -> str:
        return next(json.loads(line)[field] for line in reversed(self.said().splitlines()) if f'"{field}":' in line)

    def wait(self) -> None:
        eventually(lambda: Client(self, "", 30).call("kv/range", key=encoded("none")))

    def files(self) -> dict[Path, tuple[int, int]]:
        """Each write, and each change of a name, an owner or a mode, changes the result."""
        paths = [path for top in map(Path, (self.dir, self.wal_dir)) for path in (top, *top.rglob("*"))]
        return {path: (path.stat().st_ctime_ns, path.stat().st_size) for path in paths}

    def locks_etcd_out(self) -> bool:
        return os.path.isfile(f"{self.dir}/proxy") or os.path.isfile(f"{self.dir}/member/snap")

    def copy_files_of_etcd(self) -> None:
        copy(f"{self.dir}/member/snap", f"{self.copies}/snap")
        copy(self.wal_dir, f"{self.copies}/wal")

    def put_originals_back(self) -> None:
        """Daymark's files and the copies remain, as evidence."""
        run(["diff", "-rq", f"{self.copies}/snap", f"{self.dir}/member/etcd-snap"])
        for path in glob.glob(f"{self.copies}/wal/*.wal"):
            run(["cmp", path, f"{self.wal_dir}/etcd-wal/{os.path.basename(path)}"])
        for path in filter(os.path.exists, (self.dir, self.wal_dir)):
            os.rename(path, f"{path}-as-daymark-left-it")
        copy(f"{self.copies}/snap", f"{self.dir}/member/snap")
        copy(f"{self.copies}/wal", self.wal_dir)


class Cluster(abc.ABC):
    """The members of one round. Its variants are chosen by their `chances`, and the round may add words for what has happened."""

    def __init__(self, program: str, root: str, chance: random.Random, version: str, size: int, chances: dict[str, float],
                 flags: Sequence[str] = ()) -> None:
        self.program, self.root, self.random, self.version = program, root, chance, version
        self.etcd, self.daymark = f"{TOOLS}/etcd-{version}/etcd", f"{root}/etcd"
        os.symlink(program, self.daymark)
        self.variants = [f"etcd {version}", f"size {size}", *(name for name, it in chances.items() if chance.random() < it)]
        flags = ["--bcrypt-cost=4", "--logger=zap", "--strict-reconfig-check=false", *flags]
        flags += ["--snapshot-count=40"] * ("snapshots" in self.variants)
        flags += ["--snapshot-catchup-entries=5"] * (version >= "3.6")
        flags += ["--backend-batch-interval=1h"] * ("long tail" in self.variants)
        names = "abcdef"[:size + ("lasting learner" in self.variants)]
        self.members = [Member(root, name, flags, self.variants) for name in names]
        self.voters, self.majority = self.members[:size], size // 2 + 1
        self_signed(root, "peer", *EC, "-addext", f"subjectAltName=IP:127.0.0.1,IP:{self.members[0].host}")
        # The program that has acknowledged each write.
        self.acknowledged: dict[Write, str] = {}
        self.lost_by_etcd: set[Write] = set()
        # What is undone after the round, once its members have ended.
        self.cleanup = contextlib.ExitStack()

    @abc.abstractmethod
    def play(self) -> None:
        """Runs after `found`, and raises an exception if the round fails."""

    def client(self, member: Member, user: str = "root", timeout: float = 30) -> Client:
        return Client(member, user if "users" in self.variants else "", timeout)

    def start(self, member: Member, program: str) -> None:
        member.kill()
        is_locked_out = program == self.etcd and member.locks_etcd_out()
        with member.same_program:
            member.binary = program
        member.spawn(self.members)
        if is_locked_out:
            assert member.running().wait(DEADLINE_SECS) != 0, f"etcd has run on the directory of {member.name}"
            self.variants.append("etcd locked out" + " early" * os.path.exists(f"{member.dir}/proxy"))

    def wait_serving(self, members: Sequence[Member]) -> None:
        def read() -> None:
            for member in members:
                assert member.running().poll() is None, f"{member.name} has exited"
            for member in members:
                self.client(member).call("kv/range", key=encoded("none"))

        eventually(read)

    def found(self) -> None:
        founders = self.voters[:-1] if "learner" in self.variants else self.voters
        for member in founders:
            member.binary = self.etcd
            member.spawn(founders)
        for member in founders:
            member.wait()
        call = Client(founders[0], "", 60).call
        if "learner" in self.variants:
            gone = call("cluster/member/add", peerURLs=[f"http://{founders[0].host}:1"], isLearner=True)["member"]["ID"]
            eventually(lambda: call("cluster/member/remove", ID=gone))
            added = self.add_learner(self.voters[-1], founders)
            eventually(lambda: call("cluster/member/promote", ID=added))
            self.voters[-1].wait()
        for member in self.members[len(self.voters):]:
            self.add_learner(member, self.voters)
        call("kv/put", key=encoded("first"))
        if "users" in self.variants:
            for name in ("root", "guest"):
                call("auth/role/add", name=name)
                call("auth/user/add", name=name, password=name)
                call("auth/user/grant", user=name, role=name)
            call("auth/role/grant", name="guest", perm={"permType": "READWRITE", "key": encoded("k0"), "range_end": encoded("k5")})
            call("auth/enable")

    def add_learner(self, learner: Member, others: Sequence[Member]) -> str:
        """Returns its id."""
        call = Client(others[0], "", 60).call
        added = eventually(lambda: call("cluster/member/add", peerURLs=[learner.advertised_peer_url()], isLearner=True))
        for member in others:
            member.wait()
        learner.flags.append("--initial-cluster-state=existing")
        learner.binary = self.etcd
        learner.spawn([*others, learner])
        return added["member"]["ID"]

    def under_load(self, action: Callable[[], object], of_daymark: bool = False) -> None:
        """Does something while etcd, or else Daymark, serves all kinds of calls. No member may change its program meanwhile."""
        targets = [member for member in self.voters if member.process and (member.binary != self.etcd) == of_daymark]
        wanted = self.random.randrange(10, 150)
        counter = itertools.count()
        has_enough = threading.Event()

        def counted(call: Callable[[], object]) -> None:
            if next(counter) >= wanted:
                has_enough.set()
            call()

        with contextlib.ExitStack() as stack:
            # Versions before 3.6 disagree on a revoke that a change of the users overtakes, so a take-over refuses it.
            may_race = self.version >= "3.6" or "users" not in self.variants
            for user, administers in (("root", True), ("root", may_race), ("guest", False)) if targets else ():
                client = self.client(self.random.choice(targets), user, timeout=2)
                one_call = random_call(client, random.Random(self.random.random()), "etcd 3.4" in self.variants, administers)
                stack.enter_context(repeated(functools.partial(counted, one_call), 0.002))
            # A slow machine gets about as many calls as a fast one. But etcd may have no quorum.
            has_enough.wait(3 if len(targets) >= self.majority else 0.2)
            action()

    def writer(self, member: Member) -> Callable[[], None]:
        client = self.client(member, timeout=2)

        def write() -> None:
            key = f"unique/{member.name}/{time.monotonic_ns()}"
            with member.same_program:
                self.acknowledged[key, client.call("kv/put", key=encoded(key))["header"]["revision"]] = member.binary

        return write

    def kill_all(self) -> None:
        for member in self.members:
            member.kill()

    def start_all(self, program: str) -> None:
        self.kill_all()
        for member in self.members:
            self.start(member, program)
        self.wait_serving(self.voters)

    def save_snapshot(self, name: str = "snapshot") -> str:
        file = f"{self.root}/{name}.db"
        run([f"{TOOLS}/etcd-3.7/etcdctl", "snapshot", "save", file, "--endpoints", self.members[0].address(), "--dial-timeout=5m",
             *["--user=root:root"] * ("users" in self.variants)])
        return file

    def restore_member(self, member: Member, restorer: str, file: str, *flags: str) -> None:
        shutil.rmtree(member.wal_dir)
        shutil.rmtree(f"{member.dir}/member")
        run([restorer, "snapshot", "restore", file, "--data-dir", f"{member.dir}.new", "--name", member.name,
             "--initial-cluster", self.members[-1].cluster, "--initial-advertise-peer-urls", member.advertised_peer_url(),
             *member.place, *flags])
        os.rename(f"{member.dir}.new/member", f"{member.dir}/member")

    def settled_state(self) -> Dump:
        """The state after `under_load`, whose last calls may still be under way, or have left an alarm."""
        for member in self.voters:
            eventually(functools.partial(self.client(member).call, "maintenance/alarm", action="DEACTIVATE", memberID=7, alarm="NOSPACE"))
        return self.state_of(self.voters[0])

    def state_of(self, member: Member) -> Dump:
        return eventually(lambda: dump(self.client(member)))

    def missing_writes(self, member: Member) -> set[Write]:
        acknowledged = set(self.acknowledged)
        pairs = eventually(lambda: self.client(member).call("kv/range", **EVERYTHING)).get("kvs", [])
        return acknowledged - {(decoded(pair["key"]), pair["mod_revision"]) for pair in pairs}


# Takes the program, an empty directory and a seed.
NewRound = Callable[[str, str, int], Cluster]


def play_round(new_round: NewRound, options: argparse.Namespace, seed: int, foundings: int = 3) -> set[str] | None:
    """Returns the variants of the round, or None if it has failed."""
    clean_up_at_sigterm()
    begun = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="take-overs-") as root:
        played = new_round(options.program, root, seed)
        try:
            try:
                played.found()
            except Failed as error:
                if foundings == 1:
                    raise
                # On a busy machine etcd times out. Daymark has not run yet, so this hides none of its faults.
                print(f"Seed {seed}: etcd could not be set up, so the round begins again: {error}", flush=True)
                played.kill_all()
                return play_round(new_round, options, seed, foundings - 1)
            played.play()
        except (Exception, SystemExit) as error:
            # A failed command exits with a message, and SIGTERM with a number.
            if isinstance(error, SystemExit) and isinstance(error.code, int):
                raise
            played.kill_all()
            kept = tempfile.mkdtemp(prefix=f"take-over-{seed}-")
            copy(root, kept)
            with open(f"{kept}/acknowledged.txt", "w") as file:
                file.writelines(f"{key} {revision} {'etcd' if by == played.etcd else 'Daymark'}\n"
                                for (key, revision), by in played.acknowledged.items())
            print(f"{traceback.format_exc()}Seed {seed} has failed ({', '.join(played.variants)}). Its files are in {kept}.", flush=True)
            return None
        finally:
            played.kill_all()
            played.cleanup.close()
        if played.lost_by_etcd:
            print(f"Seed {seed} ({', '.join(played.variants)}): etcd itself has lost {sorted(played.lost_by_etcd)}.", flush=True)
            played.variants.append("etcd itself lost a write")
        if options.verbose:
            print(f"Seed {seed} has passed in {time.monotonic() - begun:.1f} s ({', '.join(played.variants)}).", flush=True)
        return set(played.variants)


def new_parser(description: str | None, rounds: int, why: str) -> argparse.ArgumentParser:
    """`why` explains the default number of `rounds`."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--program", type=os.path.abspath, default=default_daymark())
    parser.add_argument("--rounds", type=int, default=rounds, help=f"{why}. Default: %(default)s")
    parser.add_argument("--seed", type=int, default=1, help="of the first round; the others count up. Default: %(default)s")
    parser.add_argument("--jobs", type=int, default=4, help="rounds at a time, each with up to 1 GB of files. Default: %(default)s")
    parser.add_argument("--verbose", action="store_true", help="also name each round that passes")
    return parser


def play_rounds(new_round: NewRound, options: argparse.Namespace) -> None:
    """Counts the variants of the rounds that pass. Exits with 1 if one has failed."""
    for name in [name for name in os.environ if name.startswith(("ETCD", "DAYMARK_TENANT"))]:
        del os.environ[name]
    clean_up_at_sigterm()
    counts: collections.Counter[str] = collections.Counter()
    seeds = range(options.seed, options.seed + options.rounds)
    passed = 0
    failed: list[int] = []
    with concurrent.futures.ProcessPoolExecutor(options.jobs) as pool:
        for seed, variants in zip(seeds, pool.map(functools.partial(play_round, new_round, options), seeds), strict=True):
            if variants is None:
                failed.append(seed)
                if len(failed) == FAILURES_MAX:
                    pool.shutdown(cancel_futures=True)
                    break
            else:
                counts.update(variants)
                passed += 1
                if passed % 20 == 0:
                    print(f"{passed} have passed so far.", flush=True)
    print(f"{passed} of {options.rounds} take-overs have passed:", ", ".join(f"{name}: {count}" for name, count in sorted(counts.items())))
    if failed:
        sys.exit(f"These seeds have failed: {failed}")
