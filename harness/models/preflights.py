"""Generates preflights and take-overs of real etcd clusters, and exits with 1 if a preflight is wrong or a take-over does harm.

A round fills a cluster of etcd 3.4 to 3.7 with all kinds of calls. Odd seeds then give it one of the defects in
preflight_defects.py. `daymark check` runs beside each member while clients write, and once on a stopped member. Then all members
change to Daymark, whatever it has said. The model demands:

- The preflight fails on the members that the defect affects, and names the cause. It passes on all others.
- It changes no file of a stopped member, and leaves none behind.
- If it has passed on a majority, the take-over completes. These members then have etcd's state and each acknowledged write.
- Otherwise each member exits or waits. None has locked etcd out, and etcd serves its state and each acknowledged write again.

There is one exception, which is counted as "empty store". A single member cannot tell a wrong directory from that of a new
cluster, so it serves without data. Its preflight has to fail, and etcd has to serve its state again.

The mounts are made in a namespace of the script's own. The files of failed rounds are kept."""
import argparse
import concurrent.futures
import contextlib
import functools
import json
import os
import random
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence

from harness.fixtures.gateway import EVERYTHING, Failed, encoded
from harness.models.preflight_defects import DEFECTS, PRECIOUS, Healthy
from harness.models.take_over_clients import DEADLINE_SECS, Client, Dump, eventually, repeated
from harness.models.take_over_cluster import QUICK_ELECTIONS, Cluster, Member, new_parser, play_rounds

# Members that wait get this long to do something wrong. They survey each other every 200 ms.
WAITING_SECS = 1


class Round(Cluster):
    def __init__(self, has_preflight: bool, program: str, root: str, seed: int) -> None:
        chance, number = random.Random(seed), seed // 2
        kind = DEFECTS[number % len(DEFECTS)] if seed % 2 else Healthy
        # Each defect meets each of its versions in turn.
        version = kind.versions[(number + number // len(DEFECTS)) % len(kind.versions)]
        size = chance.choice(kind.sizes)
        chances = {"users": 0.4, "TLS": 0.3, "--wal-dir": 0.3, "snapshots": 0.5, "long tail": 0.4, "learner": 0.2 * (size > 1),
                   "lasting learner": 0.3 * (size < 5), "compacted": 0.5, "all stopped": 0.4, "--daymark-take-over": 0.5,
                   "all calls during the preflight": 0.6 * (kind is Healthy)}
        super().__init__(program, root, chance, version, size, chances | kind.chances, QUICK_ELECTIONS)
        self.has_preflight = has_preflight
        self.defect = kind(self)
        self.variants.append(f"{kind.name}, unfinished")
        self.defect.prepare()
        self.victims = self.defect.victims
        self.passing = [member for member in self.members if member not in self.victims]
        self.scratch = f"{root}/scratch"
        os.mkdir(self.scratch)

    def play(self) -> None:
        self.fill()
        if "all calls during the preflight" in self.variants:
            self.under_load(self.check_all)
        state = self.settled_state()
        self.defect.inflict()
        with self.writers():
            if "all calls during the preflight" not in self.variants:
                self.check_all()
        self.defect.before_take_over()
        if self.defect.mistakes and len(self.members) == 1:
            self.change_programs()
            outcome = self.expect_empty_store(state)
        else:
            with self.writers():
                self.change_programs()
                outcome = self.expect_completion(state) if len(self.defect.intact()) >= self.majority else self.expect_refusal(state)
        self.variants.remove(f"{self.defect.name}, unfinished")
        self.variants.append(f"{self.defect.name} -> {outcome}")

    def fill(self) -> None:
        call = self.client(self.voters[0]).call
        eventually(lambda: call("kv/put", key=encoded("precious"), value=encoded(PRECIOUS)))
        self.under_load(lambda: None)
        if "compacted" in self.variants:
            eventually(lambda: call("kv/compaction", revision=call("kv/put", key=encoded("k"))["header"]["revision"]))

    def writers(self) -> contextlib.ExitStack:
        """A diverged member would acknowledge other revisions."""
        stack = contextlib.ExitStack()
        for member in self.defect.intact() or self.voters[:1]:
            stack.enter_context(repeated(self.writer(member), 0.05 * len(self.members)))
        return stack

    def check_all(self) -> None:
        checks = [self.preflight(member) for member in self.members]
        with concurrent.futures.ThreadPoolExecutor(len(checks)) as pool:
            list(pool.map(lambda check: check(), checks))
        assert not os.listdir(self.scratch), "the preflight has left files"

    def preflight(self, member: Member) -> Callable[[], None]:
        """Chooses a form of the command. Returns a function that runs it, and judges the result."""
        program, *flags = member.command()
        forms = {"flags": ["--for-restart", "--daymark-take-over", *flags], "manifest": [f"--from-etcd={member.dir}.json"]}
        if member.process:
            forms["process"] = [f"--from-etcd={member.process.pid}"]
        form = self.random.choice(list(forms))
        pod = {"containers": [{"command": [program, *flags], "volumeMounts": [{"name": "all", "mountPath": self.root}]}],
               "volumes": [{"name": "all", "hostPath": {"path": self.root}}]}

        def check() -> None:
            if not self.has_preflight:
                return
            self.variants.append(f"preflight from {form}")
            with open(f"{member.dir}.json", "w") as manifest:
                json.dump({"kind": "Pod", "spec": pod}, manifest)
            before = member.process or member.files()
            done = subprocess.run([self.program, "check", "-w", "json", *forms[form], *self.defect.mistakes.get(member, [])],
                                  env=os.environ | {"TMPDIR": self.scratch}, capture_output=True, text=True, check=False,
                                  timeout=DEADLINE_SECS)
            assert (member.process or member.files()) == before, f"the preflight has changed files of {member.name}"
            self.judge(member, done)

        return check

    def judge(self, member: Member, done: subprocess.CompletedProcess[str]) -> None:
        about = f"the preflight of {member.name}, {'running' if member.process else 'stopped'}, has exited with {done.returncode}"
        assert done.stdout, f"{about}: {done.stderr}"
        checks = json.loads(done.stdout)["checks"]
        failures = " ".join(check["text"] for check in checks if check["outcome"] == "failed")
        if member not in self.victims:
            assert done.returncode == 0 and any("Writes will pause" in check["text"] for check in checks), f"{about}: {checks}"
        elif member.process or self.defect.shows_when_stopped:
            assert done.returncode == 1 and any(words in failures for words in self.defect.words), f"{about}: {checks}"

    def stop(self, member: Member) -> None:
        # A single member of an old etcd may lose a write when it is killed. A leader without a quorum is slow at SIGTERM.
        is_first = all(it.process and it.binary == self.etcd for it in self.members)
        is_gentle = len(self.voters) == 1 or is_first and self.random.random() < 0.5
        member.stop(signal.SIGTERM if is_gentle else signal.SIGKILL)

    def change_programs(self) -> None:
        order = self.random.sample(self.members, len(self.members))
        # Only a member that has the cluster's data can tell that a directory is the wrong one.
        order.sort(key=lambda member: member not in self.defect.mistakes)
        self.stop(order[0])
        self.preflight(order[0])()
        if "all stopped" in self.variants and not self.defect.mistakes:
            self.kill_all()
        program = self.program if "--daymark-take-over" in self.variants else self.daymark
        for member in order:
            self.stop(member)
            member.flags_of[program] = ["--daymark-take-over"] * (program == self.program) + self.defect.mistakes.get(member, [])
            self.start(member, program)
            if member in self.defect.mistakes and len(self.members) > 1:
                self.wait_refused(member)

    def wait_refused(self, member: Member) -> None:
        """Waits until the member has exited for the right reason, or says that it waits."""
        is_victim = member in self.victims
        waits_with = self.defect.waits_with if is_victim else "waiting for"

        def expect() -> None:
            assert not member.locks_etcd_out(), f"{member.name} has locked etcd out"
            code, said = member.running().poll(), member.said_since_start()
            assert "ready to serve client requests" not in said, f"{member.name} serves"
            if code is not None:
                assert is_victim and code != 0 and any(words in said for words in self.defect.words), f"{member.name} has exited: {said}"
            # A member with a short log does not compare its data, so another one has to give the reason.
            elif not waits_with or "waiting for" not in said or not any(waits_with in it.said_since_start() for it in self.members):
                raise Failed(f"{member.name} neither exits nor waits")

        eventually(expect)

    def expect_completion(self, state: Dump) -> str:
        serving = self.members if self.defect.is_repaired else self.passing
        voters = [member for member in serving if member in self.voters]
        self.wait_serving(voters)
        eventually(self.writer(voters[0]))
        self.assert_have(state, voters)
        for learner in set(serving) - set(voters):
            self.assert_learner_follows(learner, voters[0])
        self.defect.after_completion()
        return "completed"

    def assert_learner_follows(self, learner: Member, voter: Member) -> None:
        """A learner serves neither a login nor a linearizable read."""
        client, of_voter = self.client(learner), self.client(voter)
        expected = eventually(lambda: of_voter.call("kv/range", **EVERYTHING))

        def read() -> object:
            client.token = of_voter.token
            return client.call("kv/range", **EVERYTHING, serializable=True, revision=expected["header"]["revision"])["kvs"]

        assert eventually(read) == expected["kvs"], "the learner has other keys"

    def expect_refusal(self, state: Dump) -> str:
        for member in self.members:
            self.wait_refused(member)
        if any(member.running().poll() is None for member in self.members):
            time.sleep(WAITING_SECS)
        self.assert_etcd_serves_again(state)
        return "refused"

    def expect_empty_store(self, state: Dump) -> str:
        assert "kvs" not in eventually(lambda: Client(self.members[0], "", 30).call("kv/range", **EVERYTHING))
        self.assert_etcd_serves_again(state)
        return "empty store"

    def assert_etcd_serves_again(self, state: Dump) -> None:
        self.kill_all()
        assert not any(member.locks_etcd_out() for member in self.members), "etcd is locked out"
        self.defect.after_refusal()
        self.start_all(self.etcd)
        self.assert_have(state, self.voters[:1] if self.defect.is_repaired else self.voters)
        self.defect.check_etcd()

    def assert_have(self, state: Dump, members: Sequence[Member]) -> None:
        for member in members:
            self.state_of(member).assert_continues(state)
            missing = self.missing_writes(member)
            assert not missing, f"{member.name} has lost {sorted(missing)}"


def main() -> None:
    parser = new_parser(__doc__, 2 * len(DEFECTS), "this many have each defect once")
    parser.add_argument("--without-preflight", action="store_true", help="play the same rounds, but leave out `daymark check`")
    parser.add_argument("--is-isolated", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not options.is_isolated:
        os.execvp("unshare", ["unshare", "--map-root-user", "--mount", sys.executable, "-B", "-m", __spec__.name, *sys.argv[1:], "--is-isolated"])
    play_rounds(functools.partial(Round, not options.without_preflight), options)


if __name__ == "__main__":
    main()
