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
import contextlib
import functools
import json
import os
import pathlib
import random
import re
import signal
import subprocess
import time
import urllib.request
from collections.abc import Callable, Sequence

from harness import TOOLS
from harness.fixtures.gateway import Failed, encoded
from harness.fixtures.members import run
from harness.fixtures.waiting import polls
from harness.models.take_over_clients import DEADLINE_SECS, eventually, repeated
from harness.models.take_over_cluster import RESTORERS, VERSIONS, Cluster, Member, new_parser, play_rounds

WAITS = "waiting for a majority"
# Daymark is killed just after it has logged one of these.
STEPS = ("found etcd's", "converting the", "converted etcd's", "locked etcd out", "majority chose", "fetching the state",
         "took over", "opened log")


class Round(Cluster):
    def __init__(self, has_mishaps: bool, program: str, root: str, seed: int) -> None:
        self.mishap: Callable[[Round], None] | None = MISHAPS[seed % len(MISHAPS)] if has_mishaps else None
        size, version = 3 if self.mishap else (1, 3, 5)[seed % 3], VERSIONS[seed // 3 % len(VERSIONS)]
        if self.mishap in (v2_keys, outdated_revoke, empty_range):
            version = VERSIONS[seed // len(MISHAPS) % 2]
        chances = {"users": 0.4, "TLS": 0.2, "--wal-dir": 0.2, "snapshots": 0.5, "long tail": 0.6, "all killed": 0.4,
                   "behind": 0.5 * (size > 1), "learner": 0.3 * (size > 1), "restored": 0.25 * (version >= "3.6")}
        if self.mishap:
            chances = {self.mishap.__name__: 1}
        flags = ["--enable-v2=true", "--snapshot-count=40"] * (self.mishap is v2_keys)
        if self.mishap in (outdated_revoke, empty_range):
            chances |= {"users": 1, "long tail": 1}
            flags += [f"--auth-token=jwt,sign-method=HS256,priv-key={root}/peer.key"]
        # A leader without followers has to stay in office until it has got a call.
        flags += ["--election-timeout=5000"] * (self.mishap is uncommitted_change)
        super().__init__(program, root, random.Random(seed), version, size, chances, flags)

    def start(self, member: Member, program: str) -> None:
        member.kill()
        if (member.binary, program) == (self.etcd, self.daymark) and os.path.exists(member.dir) and not member.locks_etcd_out():
            member.copy_files_of_etcd()
        super().start(member, program)

    def save_snapshot(self, name: str = "snapshot") -> str:
        file = super().save_snapshot(name)
        # The hashkv of etcd 3.6 panics at a key with a lease.
        hashers = ([self.daymark, "etcdutl"], [f"{TOOLS}/etcd-3.7/etcdutl"])
        hashes = {run([*tool, "hashkv", file, "-w", "json"]) for tool in hashers}
        assert len(hashes) == 1, hashes
        return file

    def restore(self, members: Sequence[Member]) -> None:
        restorer = RESTORERS["3.6" if self.version == "3.6" else "3.7"]
        self.kill_all()
        bump = self.random.choice([[], ["--bump-revision=1000", "--mark-compacted"]])
        for member in members:
            # etcdutl's hashkv has changed the file.
            self.restore_member(member, restorer, f"{self.root}/snapshot.db", "--skip-hash-check", *bump)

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

    def play(self) -> None:
        if self.mishap:
            return self.mishap(self)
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
        ours = self.state_of(self.random.choice(self.members))
        etcd = self.return_to_etcd()
        self.lost_by_etcd = {write for write in self.missing_writes(etcd) if self.acknowledged[write] == self.etcd}
        for name, writes in missing.items():
            assert writes <= self.lost_by_etcd, f"{name} has lost {sorted(writes - self.lost_by_etcd)}"
        theirs = self.state_of(etcd)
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
        # If the restore has later revisions than the first take-over, the member does not even start.
        if not any(words in old.said() for words in ("cluster ID mismatch", "has other data of etcd")):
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


def outdated_revoke(it: Round) -> None:
    """etcd has refused root's revoke, which Daymark and later patch releases would carry out."""
    client = it.client(it.members[0])
    client.call("lease/grant", ID=5, TTL=3600)
    client.call("kv/put", key=encoded("leased"), lease=5)
    it.client(it.members[0]).call("auth/role/add", name="later")
    assert client.is_refused("old", "lease/revoke", ID=5)
    it.kill_all()
    it.members[0].flags.append("--force-new-cluster")
    it.assert_refuses(it.members[0], "outdated token")


def empty_range(it: Round) -> None:
    """etcd has granted a permission that Daymark and later patch releases would refuse."""
    client = it.client(it.members[0])
    client.call("auth/role/add", name="odd")
    client.call("auth/role/grant", name="odd", perm={"key": encoded("z"), "range_end": encoded("a")})
    it.kill_all()
    it.members[0].flags.append("--force-new-cluster")
    it.assert_refuses(it.members[0], "empty key range")


def stored(member: Member, value: bytes) -> pathlib.Path:
    """Waits until etcd's database has `value`, and returns its path."""
    database = pathlib.Path(member.dir, "member/snap/db")

    def find() -> pathlib.Path:
        if value not in database.read_bytes():
            raise Failed(f"{member.name} has not stored {value!r}")
        return database

    return eventually(find)


def skipped_entries(it: Round) -> None:
    """A stale voter has the same keys as a member that has skipped entries, but must not confirm it."""
    skipping, intact, stale = it.members
    stale.stop()
    skipping.stop()
    before = stored(skipping, b"first").read_bytes()
    it.start(skipping, it.etcd)
    eventually(lambda: it.client(skipping).call("kv/put", key=encoded("skipped")))
    database = stored(skipping, b"skipped")
    stored(intact, b"skipped")
    skipping.kill()
    index = re.compile(rb"consistent_index\0{6}..", re.DOTALL)
    latest = max(index.findall(database.read_bytes()))
    database.write_bytes(index.sub(lambda _: latest, before))
    it.start(stale, it.daymark)
    it.start(skipping, it.daymark)
    for _ in polls(DEADLINE_SECS):
        assert not skipping.locks_etcd_out(), "its data was chosen"
        if "data differs" in skipping.said():
            return
    raise AssertionError("it reports no difference")


def damaged_member_goes_last(it: Round) -> None:
    """Two members that are switched one after the other outvote one that still runs etcd."""
    first, second, damaged = it.members
    eventually(lambda: it.client(first).call("kv/put", key=encoded("old"), value=encoded("intact value")))
    database = stored(damaged, b"intact value")
    stored(first, b"intact value")
    damaged.stop()
    database.write_bytes(database.read_bytes().replace(b"intact value", b"broken value"))
    it.start(damaged, it.etcd)
    it.start(first, it.daymark)
    eventually(lambda: it.client(damaged).call("kv/put", key=encoded("later")))
    stored(second, b"later")
    it.finish([first, second], [damaged])
    assert it.client(damaged).call("kv/range", key=encoded("old"))["kvs"][0]["value"] == encoded("intact value")


MISHAPS = (uncommitted_change, empty_member_and_old_copy, lost_majority, forgotten_member, wrong_directories, old_member_after_restore,
           v2_keys, mounted_database, outdated_revoke, empty_range, skipped_entries, damaged_member_goes_last)


def main() -> None:
    parser = new_parser(__doc__, 12, "twelve pair each size with each version")
    parser.add_argument("--mishaps", action="store_true", help="play twelve fixed scenarios in turn, which must be refused in part")
    options = parser.parse_args()
    play_rounds(functools.partial(Round, options.mishaps), options)


if __name__ == "__main__":
    main()
