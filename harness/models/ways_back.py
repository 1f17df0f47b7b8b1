"""Goes back from Daymark to etcd with the commands of docs/guides/migration.md, and exits with 1 if etcd then lacks data.

A round takes over one or three members of etcd 3.4 to 3.7, writes to Daymark, and goes back in one of two ways:

- By snapshot, which that version's own tool restores. etcd then has Daymark's state, under a new cluster ID.
- From the originals, with Daymark killed. etcd then has the state that it had left, and none of Daymark's writes. Of three members,
  one may never have run Daymark, and one may have been interrupted while it set etcd's files aside.

Afterwards etcd has to take writes, and Daymark has to take over again. Only the paths, names and URLs of the commands are replaced."""
import os
import random

from harness.fixtures.gateway import encoded
from harness.fixtures.members import run
from harness.jobs import page
from harness.models.take_over_clients import Dump, eventually
from harness.models.take_over_cluster import QUICK_ELECTIONS, RESTORERS, VERSIONS, Cluster, Member, new_parser, play_rounds

WAYS = ("by snapshot", "from the originals")
SIZES = (1, 3)


def printed(words: str) -> str:
    """The only block of the guide with these words."""
    [text] = [block.text for block in page.commands(page.GUIDES["migration"].read_text()) if words in block.text]
    return text


class Round(Cluster):
    def __init__(self, program: str, root: str, seed: int) -> None:
        self.way, size, version = WAYS[seed % 2], SIZES[seed // 2 % 2], VERSIONS[seed // 4 % len(VERSIONS)]
        has_originals = self.way == "from the originals"
        is_mixed = size > 1 and has_originals
        chances = {"users": 0.4, "TLS": 0.2, "--wal-dir": 0.3, "snapshots": 0.5, "long tail": 0.5, "one never changed": 0.5 * is_mixed,
                   "one interrupted": 0.5 * is_mixed, "symbolic links": 0.4 * has_originals}
        super().__init__(program, root, random.Random(seed), version, size, chances, QUICK_ELECTIONS)
        self.variants.append(f"{version} {self.way}")

    def shell(self, commands: str, values: dict[str, str]) -> None:
        for sample, value in values.items():
            assert sample in commands, f"{sample!r} is not in:\n{commands}"
            commands = commands.replace(sample, value)
        run(["sh", "-ec", f"cd {self.root}\n{commands}"])

    def play(self) -> None:
        self.under_load(lambda: None)
        of_etcd = self.settled_state()
        changed = self.members[:-1] if "one never changed" in self.variants else self.members
        self.stop_all()
        for member in changed:
            if "symbolic links" in self.variants:
                self.link(member)
            self.start(member, self.daymark)
        self.wait_serving(changed)
        eventually(lambda: self.client(changed[0]).call("kv/put", key=encoded("of-daymark")))
        expected = self.by_snapshot() if self.way == "by snapshot" else self.from_the_originals(of_etcd)
        self.start_all(self.etcd)
        for member in self.members:
            found = self.state_of(member)
            if self.way == "by snapshot":
                assert found.tables.pop("cluster") != of_etcd.tables["cluster"], "clients would see the term fall under one cluster ID"
                del found.tables["members"]
            assert found == expected, f"{member.name} has {str(found)[:2000]}, and not {str(expected)[:2000]}"
        eventually(self.writer(self.members[0]))
        of_etcd = self.state_of(self.members[0])
        self.stop_all()
        self.start_all(self.daymark)
        self.state_of(self.members[-1]).assert_continues(of_etcd)

    def stop_all(self) -> None:
        # A single member of an old etcd may lose a write when it is killed.
        self.members[0].stop()
        self.kill_all()

    def link(self, member: Member) -> None:
        """Moves the log and the database elsewhere, as to other disks."""
        for name, path in [("log", member.wal_dir), ("database", f"{member.dir}/member/snap")]:
            os.rename(path, f"{member.dir}-{name}")
            os.symlink(f"{member.dir}-{name}", path)

    def by_snapshot(self) -> Dump:
        """Returns the state that etcd has to have, without the IDs."""
        first = self.members[0]
        self.under_load(lambda: None, of_daymark=True)
        state = self.settled_state()
        del state.tables["cluster"], state.tables["members"]
        login = " --user root:root" * ("users" in self.variants)
        self.shell(printed("snapshot save back.db"), {"daymark": self.program, "10.0.0.1:2379": first.address() + login})
        self.kill_all()
        for member in self.members:
            old, old_place = member.dir, member.place
            member.dir += "-restored"
            wal_dir = f"{member.dir}-wal" if member.place else f"{member.dir}/member/wal"
            member.wal_dir, member.place = wal_dir, [f"--wal-dir={wal_dir}"] * len(member.place)
            member.flags += member.place
            self.shell(printed("etcdutl snapshot restore"), {
                "etcdutl": RESTORERS[self.version], "/var/lib/etcd-restored": " ".join([member.dir, *member.place]),
                "--name a": f"--name {member.name}", " http://10.0.0.1:2380": f" {member.peer_url()}",
                "a=http://10.0.0.1:2380,b=http://10.0.0.2:2380,c=http://10.0.0.3:2380": member.cluster})
            self.shell(printed("--restored"), {"daymark": self.program, "/var/lib/etcd-restored": member.dir,
                                               "/var/lib/etcd ": " ".join([old, *old_place, ""])})
            assert os.path.exists(f"{old}/member/abandoned")
        return state

    def from_the_originals(self, state: Dump) -> Dump:
        self.kill_all()
        if "one interrupted" in self.variants:
            self.interrupt(self.members[0])
        for member in self.members:
            self.shell(printed("--originals-to"), {"daymark": self.program, "/var/lib/etcd-originals": f"{member.dir}-originals",
                                                   "/var/lib/etcd ": " ".join([member.dir, *member.place, ""])})
            self.start(member, self.daymark)
            assert member.running().wait(30) != 0, f"Daymark has run on the abandoned directory of {member.name}"
            member.dir += "-originals"
            member.flags = [flag for flag in member.flags if flag not in member.place]
            member.wal_dir, member.place = f"{member.dir}/member/wal", []
        return state

    def interrupt(self, member: Member) -> None:
        """Puts the files where a take-over has them after it has locked etcd out, before or after it has renamed the database."""
        for name in os.listdir(f"{member.wal_dir}/etcd-wal"):
            os.rename(f"{member.wal_dir}/etcd-wal/{name}", f"{member.wal_dir}/{name}")
        os.remove(f"{member.dir}/member/snap")
        if self.random.random() < 0.5:
            os.rename(f"{member.dir}/member/etcd-snap", f"{member.dir}/member/snap")
        open(f"{member.dir}/proxy", "w").close()


def main() -> None:
    play_rounds(Round, new_parser(__doc__, 16, "sixteen pair each way with each size and version").parse_args())


if __name__ == "__main__":
    main()
