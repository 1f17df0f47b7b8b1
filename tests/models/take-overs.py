#!/usr/bin/env python3
"""Generates take-overs of real etcd clusters, and exits with 1 if one loses a write or differs from etcd.

A round starts one, three or five members of etcd 3.4 to 3.7, and kills them under all kinds of calls. A member may be
behind, have joined as a learner, or have been restored by etcdutl. Members then change between etcd and Daymark at random, and
Daymark is killed at the steps of its take-over. All the while, clients write through every member. The model demands:

- A minority waits, unready, and changes no file. A majority serves, and the other members join it.
- Each acknowledged write is on every member with its revision, so no two clusters have written.
- Afterwards etcd exits, also if its old files are copied over the directory, and Daymark starts again.
- From copies of its directories, etcd reaches the same keys, history, leases, users, alarms and members. The copies are made
  before Daymark starts, and equal the files that it sets aside.

Old versions of etcd can lose a write when they are killed. A missing write counts as such a loss only if etcd has acknowledged
it, and also lacks it when it is started on the copies. These rounds are reported. The files of failed rounds are kept."""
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
import signal
import subprocess
import sys
import tempfile
import threading
import time
import traceback
import urllib.request
from collections.abc import Callable, Sequence

sys.path.append(os.path.join(os.path.dirname(os.path.realpath(__file__)), "../../benches/scripts"))

from gateway import Failed, decoded, encoded
from members import TOOLS, Server, clean_up_at_sigterm, default_daymark, run
from take_over_clients import (
    DEADLINE_SECS,
    EVERYTHING,
    Client,
    dump,
    eventually,
    random_call,
    repeated,
)

VERSIONS = ("3.4", "3.5.1", "3.6.5", "3.7.1")
FAILURES_MAX = 10
WAITS = "waiting for a majority"
# Daymark is killed just after it has logged one of these.
STEPS = ("found etcd's", "converting the", "converted etcd's", "locked etcd out", "majority chose", "fetching the state",
         "took over", "opened log")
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
        self.has_tls = "TLS" in variants
        self.wal_dir = f"{self.dir}-wal" if "--wal-dir" in variants else f"{self.dir}/member/wal"
        self.place = [f"--wal-dir={self.wal_dir}"] if "--wal-dir" in variants else []
        self.flags += self.place
        if self.has_tls:
            self.flags += [f"--peer-cert-file={root}/peer.crt", f"--peer-key-file={root}/peer.key",
                           f"--peer-trusted-ca-file={root}/peer.crt", "--peer-client-cert-auth"]

    def peer_url(self) -> str:
        return f"{'https' if self.has_tls else 'http'}://{self.host}:{self.peer}"

    def address(self) -> str:
        return f"{self.host}:{self.client}"

    def said(self) -> str:
        with open(f"{self.dir}.log", errors="replace") as log:
            return log.read()

    def last_logged(self, field: str) -> str:
        return next(json.loads(line)[field] for line in reversed(self.said().splitlines()) if f'"{field}":' in line)

    def wait(self) -> None:
        eventually(lambda: Client(self, "", 30).call("kv/range", key=encoded("none")))

    def files(self) -> dict[str, int]:
        paths = glob.glob(f"{self.dir}/**", recursive=True) + glob.glob(f"{self.wal_dir}/*")
        return {path: os.stat(path).st_mtime_ns for path in paths}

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


class Round:
    def __init__(self, program: str, root: str, seed: int, mishap: str) -> None:
        self.random, self.root = random.Random(seed), root
        size, version = 3 if mishap else (1, 3, 5)[seed % 3], VERSIONS[seed // 3 % len(VERSIONS)]
        if mishap == "v2_keys":
            version = VERSIONS[seed // len(MISHAPS) % 2]
        self.etcd, self.daymark = f"{TOOLS}/etcd-{version}/etcd", f"{root}/etcd"
        os.symlink(program, self.daymark)
        chances = {"users": 0.4, "TLS": 0.2, "--wal-dir": 0.2, "snapshots": 0.5, "long tail": 0.6, "all killed": 0.4,
                   "behind": 0.5 * (size > 1), "learner": 0.3 * (size > 1), "restored": 0.25 * (version >= "3.6")}
        if mishap:
            chances = {mishap: 1}
        self.variants = [f"etcd {version}", f"size {size}", *(name for name, it in chances.items() if self.random.random() < it)]
        flags = ["--bcrypt-cost=4", "--logger=zap", "--strict-reconfig-check=false"]
        flags += ["--snapshot-count=40"] * ("snapshots" in self.variants)
        flags += ["--snapshot-catchup-entries=5"] * (version >= "3.6")
        flags += ["--backend-batch-interval=1h"] * ("long tail" in self.variants)
        flags += ["--enable-v2=true", "--snapshot-count=40"] * (mishap == "v2_keys")
        # A leader without followers has to stay in office until it has got a call.
        flags += ["--election-timeout=5000"] * ("uncommitted_change" in self.variants)
        self.members = [Member(root, name, flags, self.variants) for name in "abcde"[:size]]
        run(["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-subj", "/CN=peer",
             "-addext", f"subjectAltName=IP:127.0.0.1,IP:{self.members[0].host}", "-keyout", f"{root}/peer.key", "-out", f"{root}/peer.crt"])
        self.majority = size // 2 + 1
        # The program that has acknowledged each write.
        self.acknowledged: dict[Write, str] = {}
        self.lost_by_etcd: set[Write] = set()

    def client(self, member: Member, user: str = "root", timeout: float = 30) -> Client:
        return Client(member, user if "users" in self.variants else "", timeout)

    def start(self, member: Member, program: str) -> None:
        member.kill()
        is_locked_out = program == self.etcd and member.locks_etcd_out()
        if (member.binary, program) == (self.etcd, self.daymark) and os.path.exists(member.dir) and not member.locks_etcd_out():
            member.copy_files_of_etcd()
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
        founders = self.members[:-1] if "learner" in self.variants else self.members
        for member in founders:
            member.binary = self.etcd
            member.spawn(founders)
        for member in founders:
            member.wait()
        call = Client(founders[0], "", 60).call
        if "learner" in self.variants:
            gone = call("cluster/member/add", peerURLs=[f"http://{founders[0].host}:1"], isLearner=True)["member"]["ID"]
            eventually(lambda: call("cluster/member/remove", ID=gone))
            last = self.members[-1]
            added = eventually(lambda: call("cluster/member/add", peerURLs=[last.peer_url()], isLearner=True))["member"]["ID"]
            for member in founders:
                member.wait()
            last.flags.append("--initial-cluster-state=existing")
            self.start(last, self.etcd)
            eventually(lambda: call("cluster/member/promote", ID=added))
            last.wait()
        call("kv/put", key=encoded("first"))
        if "users" in self.variants:
            for name in ("root", "guest"):
                call("auth/role/add", name=name)
                call("auth/user/add", name=name, password=name)
                call("auth/user/grant", user=name, role=name)
            call("auth/role/grant", name="guest", perm={"permType": "READWRITE", "key": encoded("k0"), "range_end": encoded("k5")})
            call("auth/enable")

    def under_load(self, action: Callable[[], object]) -> None:
        """Does something while etcd serves all kinds of calls. No member may change to Daymark meanwhile."""
        targets = [member for member in self.members if member.process and member.binary == self.etcd]
        wanted = self.random.randrange(10, 150)
        counter = itertools.count()
        has_enough = threading.Event()

        def counted(call: Callable[[], object]) -> None:
            if next(counter) >= wanted:
                has_enough.set()
            call()

        with contextlib.ExitStack() as stack:
            for user in ("root", "root", "guest") if targets else ():
                client = self.client(self.random.choice(targets), user, timeout=2)
                one_call = random_call(client, random.Random(self.random.random()), "etcd 3.4" in self.variants)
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

    def save_snapshot(self) -> None:
        file = f"{self.root}/snapshot.db"
        run([f"{TOOLS}/etcd-3.7.1/etcdctl", "snapshot", "save", file, "--endpoints", self.members[0].address(), "--dial-timeout=5m",
             *["--user=root:root"] * ("users" in self.variants)])
        # The hashkv of etcd 3.6 panics at a key with a lease.
        hashers = ([self.daymark, "etcdutl"], [f"{TOOLS}/etcd-3.7.1/etcdutl"])
        hashes = {run([*tool, "hashkv", file, "-w", "json"]) for tool in hashers}
        assert len(hashes) == 1, hashes

    def restore(self, members: Sequence[Member]) -> None:
        file = f"{self.root}/snapshot.db"
        tools = f"{TOOLS}/etcd-3.6.5" if "etcd 3.6.5" in self.variants else f"{TOOLS}/etcd-3.7.1"
        self.kill_all()
        bump = self.random.choice([[], ["--bump-revision=1000", "--mark-compacted"]])
        for member in members:
            shutil.rmtree(member.wal_dir)
            shutil.rmtree(f"{member.dir}/member")
            # etcdutl's hashkv has changed the file.
            run([f"{tools}/etcdutl", "snapshot", "restore", file, "--skip-hash-check", "--data-dir", f"{member.dir}.new",
                 "--name", member.name, "--initial-cluster", self.members[-1].cluster,
                 "--initial-advertise-peer-urls", member.peer_url(), *member.place, *bump])
            os.rename(f"{member.dir}.new/member", f"{member.dir}/member")

    def start_minority(self, minority: Sequence[Member]) -> None:
        for member in minority:
            self.stop(member)
            before = member.files()
            assert self.start_until(member, WAITS, DEADLINE_SECS, [member]), f"{member.name} does not wait"
            assert [self.client(member).status_of(path) for path in ("/livez", "/readyz")] == [200, 503]
            assert member.files() == before, f"{member.name} has changed files while it waits"

    def stop(self, member: Member) -> None:
        how = self.random.choice([signal.SIGKILL] * 4 + [signal.SIGTERM])
        self.under_load(lambda: member.stop(how))

    def start_until(self, member: Member, step: str, seconds: float, watched: Sequence[Member]) -> Member | None:
        """Starts Daymark, and returns the first member that logs `step`. Gives up once nothing more is to be expected."""
        deadline = time.monotonic() + seconds
        with contextlib.ExitStack() as stack:
            logs = {it: stack.enter_context(open(f"{it.dir}.log", "rb")) for it in watched}
            for log in logs.values():
                log.seek(0, os.SEEK_END)
            texts = dict.fromkeys(watched, "")
            self.start(member, self.daymark)
            while time.monotonic() < deadline:
                assert member.running().poll() is None, f"{member.name} has exited"
                for it, log in logs.items():
                    # The previous read may have ended within the words.
                    text = texts[it] = texts[it][-100:] + log.read().decode(errors="replace")
                    if step in text:
                        return it
                    if it == member and (WAITS in text or "ready to serve" in text):
                        return None
                time.sleep(0.01)
        return None

    def shuffle_programs(self) -> None:
        for step in sorted(self.random.choices(STEPS, k=self.random.randrange(len(self.members) + 3)), key=STEPS.index):
            member = self.random.choice([it for it in self.members if it.binary == self.etcd] or self.members)
            if member.binary == self.etcd:
                self.stop(member)
            if found := self.start_until(member, step, 30, self.members):
                member = found
                self.variants.append(f'killed after "{step}"')
                time.sleep(self.random.choice([0, 0.01, 0.1]) * self.random.random())
            self.start(member, self.random.choice([self.etcd, self.daymark]))
            if member.binary == self.etcd and not member.locks_etcd_out():
                self.variants.append("etcd again")
                time.sleep(self.random.uniform(0, 3))

    def take_over(self) -> None:
        order = self.random.sample(self.members, len(self.members))
        if "behind" in self.variants:
            self.stop(self.random.choice(order))
        if "all killed" in self.variants:
            self.under_load(self.kill_all)
        self.start_minority(order[:self.majority - 1])
        self.shuffle_programs()
        # A member that has locked etcd out may be the one whose data was chosen.
        needed = [it for it in order if it.binary == self.daymark or it.locks_etcd_out()]
        needed += [it for it in reversed(order) if it not in needed][:max(0, self.majority - len(needed))]
        for group in (needed, order):
            for member in group:
                if member.binary == self.etcd:
                    self.stop(member)
                    self.start(member, self.daymark)
            self.wait_serving(group)

    def roll_back_by_mistake(self) -> None:
        member = self.random.choice(self.members)
        member.kill()
        subprocess.run(["cp", "-rT", f"{member.dir}/member/etcd-snap", f"{member.dir}/member/snap"], capture_output=True, check=False)
        run(["cp", "-rT", f"{member.wal_dir}/etcd-wal", member.wal_dir])
        assert member.locks_etcd_out()
        self.start(member, self.etcd)
        self.start(member, self.daymark)
        self.wait_serving(self.members)

    def return_to_etcd(self) -> Member:
        """Starts etcd on the copies of a majority, so that the member whose data Daymark has chosen is elected. Returns it."""
        self.kill_all()
        [source] = [member for member in self.members if "chose this member's data" in member.said()]
        others = sorted((it for it in self.members if it != source), key=lambda it: [*map(int, it.last_logged("last-entry").split("-"))])
        for member in [*others[:self.majority - 1], source]:
            member.put_originals_back()
            member.flags += ["--election-timeout=50000", "--initial-election-tick-advance=false"] * (member != source)
            self.start(member, self.etcd)
        self.wait_serving([source])
        if source.last_logged("entries-from-log"):
            self.variants.append("entries from the log")
        return source

    def missing_writes(self, member: Member) -> set[Write]:
        pairs = eventually(lambda: self.client(member).call("kv/range", **EVERYTHING)).get("kvs", [])
        return self.acknowledged.keys() - {(decoded(pair["key"]), pair["mod_revision"]) for pair in pairs}

    def play(self) -> None:
        if "restored" in self.variants:
            self.under_load(lambda: None)
            self.save_snapshot()
            self.restore(self.members)
        with contextlib.ExitStack() as stack:
            for member in self.members:
                stack.enter_context(repeated(self.writer(member), 0.05 * len(self.members)))
            self.take_over()
        self.roll_back_by_mistake()
        missing = {member.name: self.missing_writes(member) for member in self.members}
        ours = eventually(lambda: dump(self.client(self.random.choice(self.members))))
        etcd = self.return_to_etcd()
        self.lost_by_etcd = {write for write in self.missing_writes(etcd) if self.acknowledged[write] == self.etcd}
        for name, writes in missing.items():
            assert writes <= self.lost_by_etcd, f"{name} has lost {sorted(writes - self.lost_by_etcd)}"
        theirs = eventually(lambda: dump(self.client(etcd)))
        # Only a log that etcdutl has just written ends in term 1.
        if etcd.last_logged("last-entry").startswith("1-"):
            assert ours.tables.pop("cluster") != theirs.tables.pop("cluster"), "old members could join the restored cluster"
        ours.assert_continues(theirs)

    def assert_refuses(self, member: Member, words: str) -> None:
        self.start(member, self.daymark)
        assert member.running().wait(DEADLINE_SECS) == 1 and words in member.last_logged("error"), member.last_logged("error")

    def finish(self, *groups: Sequence[Member]) -> None:
        """Takes over one group after the other. Each must then serve the key that etcd has got first."""
        for group in groups:
            for member in group:
                self.start(member, self.daymark)
            self.wait_serving(group)
            assert all(self.client(member, timeout=60).call("kv/range", key=encoded("first")).get("kvs") for member in group)


def uncommitted_change(it: Round) -> None:
    """A leader has logged a membership change alone. It does not count towards a majority, but can join one."""
    *others, leader = sorted(it.members, key=Member.leads)
    for member in others:
        member.running().kill()
    with contextlib.suppress(Failed):
        it.client(leader, timeout=5).call("cluster/member/add", peerURLs=[f"http://{leader.host}:1"])
    it.assert_refuses(leader, "membership change")
    it.finish(others, [leader])


def empty_member_and_old_copy(it: Round) -> None:
    """A member without data has the cluster's id, but must not become its source. Nor may a member forget what it has logged."""
    empty, *others = it.members
    it.kill_all()
    empty.remove()
    assert it.start_until(empty, "serving peer traffic", DEADLINE_SECS, [empty])
    it.finish(others, [empty])
    others[0].kill()
    others[0].put_originals_back()
    it.assert_refuses(others[0], "has run Daymark before")


def lost_majority(it: Round) -> None:
    """One member goes on alone, and the others learn that they were removed."""
    survivor, other, _ = it.members
    it.kill_all()
    survivor.flags.append("--force-new-cluster")
    it.finish([survivor])
    it.start(other, it.daymark)
    assert other.running().wait(DEADLINE_SECS) == 0 and "removed" in other.last_logged("error")


def forgotten_member(it: Round) -> None:
    """Status explains a member that waits, also over TLS, and a member that is left on etcd."""
    first, second, last = it.members
    certificate = f"{it.root}/peer.crt"

    def expect(kind: str, *flags: str) -> None:
        command = [os.readlink(it.daymark), "status", "-w", "json", *flags]
        findings = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=False).stdout)["findings"]
        if [finding["kind"] for finding in findings if finding["severity"] == "problem"] != [kind]:
            raise Failed(findings)

    first.flags += [f"--listen-client-urls={first.client_url()},https://{first.address()}", f"--cert-file={certificate}",
                    f"--key-file={it.root}/peer.key"]
    assert it.start_until(first, WAITS, DEADLINE_SECS, [first])
    eventually(lambda: expect("taking-over", f"--endpoints=https://{first.address()}", f"--cacert={certificate}"))
    eventually(lambda: expect("taking-over", f"--endpoints={last.address()}"))
    it.finish([first, second])
    eventually(lambda: expect("not-taken-over", f"--endpoints={second.address()}"))
    eventually(lambda: expect("not-taken-over", f"--endpoints={last.address()}"))


def wrong_directories(it: Round) -> None:
    """Members that were given empty directories neither found a cluster beside etcd, nor replace another member's data."""
    right, *wrong = it.members
    for member in wrong:
        member.flags += [f"--data-dir={member.dir}-wrong"]
    # It goes ahead if no peer answers within an election timeout.
    wrong[0].flags.append("--election-timeout=50000")
    it.assert_refuses(wrong[0], "already been bootstrapped")
    wrong[1].kill()
    assert it.start_until(right, WAITS, DEADLINE_SECS, [right])
    it.assert_refuses(wrong[0], "already been bootstrapped")
    wrong[0].flags.pop()
    right.kill()
    for member in wrong:
        it.start(member, it.daymark)
    # Their log outgrows that of etcd.
    for _ in range(50):
        eventually(lambda: it.client(wrong[0]).call("kv/put", key=encoded("new")))
    it.assert_refuses(right, "without this member's data")
    it.kill_all()
    for member in wrong:
        member.flags.pop()
    it.finish(it.members)


def old_member_after_restore(it: Round) -> None:
    """A member that has missed a restore by etcdutl has the longest log, but must stay outside."""
    old, *restored = it.members
    it.save_snapshot()
    it.finish(it.members)
    it.restore(restored)
    it.finish(restored)
    eventually(lambda: it.client(restored[0]).call("kv/put", key=encoded("new")))
    it.start(old, it.daymark)

    def expect_refusal() -> None:
        if "cluster ID mismatch" not in old.said():
            raise Failed("the old member was not refused")

    eventually(expect_refusal)
    assert eventually(lambda: it.client(restored[1]).call("kv/range", key=encoded("new"))).get("kvs")


def v2_keys(it: Round) -> None:
    """A key of the v2 API stops a take-over, first from the log and then from a Raft snapshot, until it is given up."""
    member = it.members[0]
    url = f"{member.client_url()}/v2/keys/service/config"
    urllib.request.urlopen(urllib.request.Request(url, b"value=precious", method="PUT"), timeout=DEADLINE_SECS).close()
    for later_writes in (1, 50):
        for _ in range(later_writes):
            eventually(lambda: it.client(member).call("kv/put", key=encoded("later")))
        it.assert_refuses(member, "/service/config")
        it.start(member, it.etcd)
        member.wait()
        with urllib.request.urlopen(url, timeout=DEADLINE_SECS) as response:
            assert b"precious" in response.read()
    for each in it.members:
        each.flags.append("--daymark-discard-v2-keys")
    it.finish(it.members)


def mounted_database(it: Round) -> None:
    """`member/snap` cannot be renamed while it is a mount point, so etcd must not be locked out."""
    member = it.members[0]
    it.kill_all()
    mounted = ["unshare", "--map-root-user", "--mount", "sh", "-ec", 'mount --bind "$0" "$0"; exec "$@"', f"{member.dir}/member/snap"]
    done = subprocess.run([*mounted, it.daymark, *member.command()[1:], "--force-new-cluster"],
                          capture_output=True, text=True, check=False, timeout=DEADLINE_SECS)
    assert "is a mount point" in done.stderr and not member.locks_etcd_out(), done.stderr
    it.finish(it.members)


MISHAPS = (uncommitted_change, empty_member_and_old_copy, lost_majority, forgotten_member, wrong_directories, old_member_after_restore,
           v2_keys, mounted_database)


def play(program: str, has_mishaps: bool, seed: int, foundings: int = 3) -> set[str] | None:
    """Returns the variants of the round, or None if it has failed."""
    clean_up_at_sigterm()
    mishap = MISHAPS[seed % len(MISHAPS)] if has_mishaps else None
    with tempfile.TemporaryDirectory(prefix="take-overs-") as root:
        played = Round(program, root, seed, mishap.__name__ if mishap else "")
        try:
            try:
                played.found()
            except Failed as error:
                if foundings == 1:
                    raise
                # On a busy machine etcd times out. Daymark has not run yet, so this hides none of its faults.
                print(f"Seed {seed}: etcd could not be set up, so the round begins again: {error}", flush=True)
                played.kill_all()
                return play(program, has_mishaps, seed, foundings - 1)
            (mishap or Round.play)(played)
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
        if played.lost_by_etcd:
            print(f"Seed {seed} ({', '.join(played.variants)}): etcd itself has lost {sorted(played.lost_by_etcd)}.", flush=True)
            played.variants.append("etcd itself lost a write")
        return set(played.variants)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--program", type=os.path.abspath, default=default_daymark())
    parser.add_argument("--rounds", type=int, default=12, help="twelve pair each size with each version. Default: %(default)s")
    parser.add_argument("--seed", type=int, default=1, help="of the first round; the others count up. Default: %(default)s")
    parser.add_argument("--jobs", type=int, default=4, help="rounds at a time, each with up to 1 GB of files. Default: %(default)s")
    parser.add_argument("--mishaps", action="store_true", help="play eight fixed scenarios in turn, which must be refused in part")
    options = parser.parse_args()
    for name in [name for name in os.environ if name.startswith(("ETCD", "DAYMARK_TENANT"))]:
        del os.environ[name]
    clean_up_at_sigterm()
    counts: collections.Counter[str] = collections.Counter()
    seeds = range(options.seed, options.seed + options.rounds)
    passed = 0
    failed: list[int] = []
    with concurrent.futures.ProcessPoolExecutor(options.jobs) as pool:
        for seed, variants in zip(seeds, pool.map(functools.partial(play, options.program, options.mishaps), seeds), strict=True):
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


if __name__ == "__main__":
    main()
