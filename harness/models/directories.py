"""Generated histories of take-overs, ways back and second attempts, in which members get wrong data directories. Exits with 1 if
outdated data is served in silence, or if neither program can serve the newest data afterwards.

A history takes over one or three members of etcd. It then goes back to etcd and takes over again, once or twice. The way back
is by snapshot or from the originals, with `daymark go-back` or by hand, which locks nothing. Each program takes writes in between.

In each attempt, a member starts on the right directory, on an empty one, or on one that an earlier take-over has left. The members
change one after the other while etcd runs, or all after it has stopped. Then:

- A member may serve the newest data, refuse, or wait.
- It may serve other data only if it cannot know, and has warned. That takes a majority on directories of one kind, without a lock,
  and no etcd that ran beside them.
- Once the directories are corrected, Daymark or etcd has to serve the newest data."""
import dataclasses
import functools
import os
import random
import signal
import time
from collections.abc import Sequence

from harness.fixtures.gateway import EVERYTHING, Failed, decoded, encoded
from harness.fixtures.members import run
from harness.models.take_over_clients import DEADLINE_SECS, eventually
from harness.models.take_over_cluster import QUICK_ELECTIONS, RESTORERS, VERSIONS, Cluster, Member, copy, new_parser, play_rounds

WARNINGS = ("found no data of etcd to take over", "an earlier take-over has converted this directory")
# The lines after which a member has checked its directory, and waits for others or serves.
SETTLED = ("opened log and state", "taking over etcd's data")
# How long members with wrong directories get to form a cluster: several elections.
OBSERVED_SECS = 3


@dataclasses.dataclass(frozen=True)
class Kind:
    """What the directories of all members had in common at one time."""

    name: str
    # Follows the name of the member in the path.
    suffix: str
    is_locked: bool = False


class History(Cluster):
    def __init__(self, program: str, root: str, seed: int) -> None:
        super().__init__(program, root, random.Random(seed), VERSIONS[seed % len(VERSIONS)], 1 if seed % 5 == 0 else 3,
                         {"TLS": 0.15, "snapshots": 0.3}, QUICK_ELECTIONS)
        self.right = Kind("right", "")
        self.old: list[Kind] = []
        self.newest = {"first"}
        # What etcd had at the last take-over.
        self.of_originals: set[str] = set()
        self.serial = 0

    def new_suffix(self) -> str:
        self.serial += 1
        return f"-{self.serial}"

    def end(self, member: Member) -> None:
        # A single member of an old etcd may lose a write when it is killed.
        member.stop(signal.SIGKILL if len(self.members) > 1 else signal.SIGTERM)

    def use(self, member: Member, kind: Kind) -> None:
        """Stops the member, and changes its directory."""
        self.end(member)
        member.dir = f"{self.root}/member-{member.name}{kind.suffix}"
        member.wal_dir = f"{member.dir}/member/wal"

    def keys(self, member: Member, timeout: float = 30) -> set[str]:
        return {decoded(pair["key"]) for pair in self.client(member, timeout=timeout).call("kv/range", **EVERYTHING).get("kvs", [])}

    def write(self) -> None:
        """Returns when all members have the new keys."""
        for _ in range(self.random.randint(1, 3)):
            key = f"key{self.new_suffix()}"
            eventually(functools.partial(self.client(self.members[0]).call, "kv/put", key=encoded(key)))
            self.newest.add(key)
        self.assert_newest()

    def assert_newest(self) -> None:
        self.wait_serving(self.members)
        for member in self.members:
            found = eventually(functools.partial(self.keys, member))
            assert found == self.newest, f"{member.name} has {found}, and not {self.newest}"

    def play(self) -> None:
        for attempt in range(self.random.randint(2, 3)):
            if attempt:
                self.go_back()
            self.write()
            before = set(self.newest)
            if attempt or self.random.random() < 0.4:
                self.make_mistakes()
            self.take_over_correctly()
            self.write()
            self.of_originals = before

    def go_back(self) -> None:
        way, is_by_command = self.random.choice(("by snapshot", "from the originals")), self.random.random() < 0.4
        self.variants.append(f"{way} by {'command' if is_by_command else 'hand'}")
        snapshot = self.save_snapshot() if way == "by snapshot" else ""
        if not snapshot:
            self.newest = self.of_originals
        self.kill_all()
        self.old.append(Kind("locked" if is_by_command else "old", self.right.suffix, is_by_command))
        self.right = Kind("right", self.new_suffix())
        for member in self.members:
            old = member.dir
            self.use(member, self.right)
            if snapshot:
                run([RESTORERS[self.version], "snapshot", "restore", snapshot, "--data-dir", member.dir, "--name", member.name,
                     "--initial-cluster", member.cluster, "--initial-advertise-peer-urls", member.peer_url(),
                     "--initial-cluster-token", f"back{self.right.suffix}"])
            if is_by_command:
                run([self.program, "go-back", "--data-dir", old, "--restored" if snapshot else "--originals-to", member.dir])
            elif not snapshot:
                copy(f"{old}/member/etcd-snap", f"{member.dir}/member/snap")
                copy(f"{old}/member/wal/etcd-wal", member.wal_dir)
        self.start_all(self.etcd)

    def make_mistakes(self) -> None:
        wrong = [Kind("empty", self.new_suffix()), *self.old, *self.old]
        usual = self.random.choice(wrong)
        kinds = [usual, *(self.random.choice((usual, usual, self.right, self.right, *wrong)) for _ in self.members[1:])]
        self.random.shuffle(kinds)
        is_rolling = len(self.members) > 1 and self.random.random() < 0.6
        self.variants += [*(f"{kind.name} directory" for kind in kinds), "rolling" if is_rolling else "all at once"]
        if not is_rolling:
            for member in self.members:
                self.end(member)
        for member, kind in zip(self.members, kinds, strict=True):
            self.use(member, kind)
            self.start(member, self.daymark)
            if is_rolling:
                self.wait_settled(member)
        for member in self.members:
            self.wait_settled(member)
        until = time.monotonic() + OBSERVED_SECS
        while time.monotonic() < until and any(member.running().poll() is None for member in self.members):
            for member, kind in zip(self.members, kinds, strict=True):
                self.judge(member, kind, kinds, is_rolling)
            time.sleep(0.1)
        for member, kind in zip(self.members, kinds, strict=True):
            if member.running().poll() is not None:
                assert '"remedy"' in member.said_since_start(), f"{member.name} has exited without a remedy"
                self.variants.append(f"refused on {kind.name}")

    def wait_settled(self, member: Member) -> None:
        until = time.monotonic() + DEADLINE_SECS
        while member.running().poll() is None and not any(line in member.said_since_start() for line in SETTLED):
            assert time.monotonic() < until, f"{member.name} neither starts nor refuses"
            time.sleep(0.05)

    def judge(self, member: Member, kind: Kind, kinds: Sequence[Kind], is_rolling: bool) -> None:
        try:
            found = self.keys(member, timeout=0.3)
        except (Failed, OSError):
            return
        if found == self.newest:
            return
        story = f"{member.name} serves {found} on {[kind.name for kind in kinds]}, and not {self.newest}"
        # A member on an empty directory takes the state of whichever cluster it finds.
        alike = [it for it in kinds if it.name == "empty" or it.name == "old" and (it == kind or kind.name == "empty")]
        assert not is_rolling and kind in alike and len(alike) >= self.majority, story
        assert any(line in it.said_since_start() for it in self.members for line in WARNINGS), f"{story}, and nobody has warned"
        self.variants += ["warned"] * ("warned" not in self.variants)

    def take_over_correctly(self) -> None:
        """If no member has locked etcd out, etcd has to serve, too."""
        for member in self.members:
            self.use(member, self.right)
        if not any(member.locks_etcd_out() for member in self.members) and self.random.random() < 0.3:
            self.start_all(self.etcd)
            self.assert_newest()
            self.end(self.members[0])
        self.start_all(self.daymark)
        self.assert_newest()
        assert all(os.path.isfile(f"{member.dir}/member/snap") for member in self.members)


def main() -> None:
    play_rounds(History, new_parser(__doc__, 20, "twenty pair each version with each size").parse_args())


if __name__ == "__main__":
    main()
