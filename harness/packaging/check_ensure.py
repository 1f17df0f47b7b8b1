"""`daymark member ensure` and `prune-voters`, on which the chart relies, in orders of events that real nodes cannot be made
to follow. Each member has a loopback address of its own. harness/nodes runs the chart itself."""
import json
import re
import shutil
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from subprocess import CompletedProcess, Popen

from harness.packaging.sandbox import WORK, attempt, eventually, run, start, succeeds_eventually

DAYMARK = sys.argv[3]


def listed(count: int) -> str:
    return ",".join(f"m{number}=http://127.0.0.{number}:2380" for number in range(1, count + 1))


class Member:
    def __init__(self, number: int, voters: int) -> None:
        self.name = f"m{number}"
        self.host = f"127.0.0.{number}"
        self.voters = voters
        self.data = WORK / self.name
        self.log = WORK / f"{self.name}.log"
        self.peer_url = f"http://{self.host}:2380"
        self.endpoint = f"--endpoints={self.host}:2379"
        self.process: Popen[bytes] | None = None

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()

    def lose_data(self) -> None:
        self.kill()
        shutil.rmtree(self.data, ignore_errors=True)

    def spawn(self, *arguments: str) -> None:
        self.kill()
        self.log.unlink(missing_ok=True)
        self.process = start(self.name, [DAYMARK, *arguments, f"--data-dir={self.data}", f"--initial-cluster={listed(self.voters)}"])

    def ensure(self, *flags: str, state: str = "new") -> None:
        endpoints = ",".join(f"127.0.0.{number}:2379" for number in range(1, 6))
        self.spawn("member", "ensure", f"--endpoints={endpoints}", f"--peer-urls={self.peer_url}", "--wait=10m",
                   f"--initial-cluster-state={state}", f"--listen-metrics={self.host}:2381", *flags)

    def serve(self, *flags: str) -> None:
        self.spawn(f"--name={self.name}", f"--listen-peer-urls={self.peer_url}", f"--initial-advertise-peer-urls={self.peer_url}",
                   f"--listen-client-urls=http://{self.host}:2379", f"--advertise-client-urls=http://{self.host}:2379",
                   f"--listen-metrics-urls=http://{self.host}:2381", "--bcrypt-cost=4", *flags)

    def says(self, words: str) -> None:
        eventually(f"{self.name} says: {words}", lambda: re.search(words, self.log.read_text(), re.DOTALL))

    def waits(self, reason: str) -> None:
        self.says(reason)
        assert self.process and self.process.poll() is None and not self.data.exists()

    def passes(self, probe: str) -> bool:
        """Starts the member once `ensure` has succeeded."""
        if self.process and self.process.poll() == 0:
            self.serve()
        return attempt("curl", "-fsm5", "--noproxy", "*", f"http://{self.host}:2381/{probe}").returncode == 0

    def ask(self, command: str) -> str:
        return run(DAYMARK, *command.split(), self.endpoint)

    def ids(self, flags: str = "") -> dict[str, str]:
        members = json.loads(self.ask(f"member list -w json {flags}"))["members"]
        return {each["name"]: each["id"] for each in members if each["role"] == "voter"}


def ready(*members: Member) -> None:
    eventually("all are ready", lambda: [each.passes("readyz") for each in members].count(False) == 0)
    for member in members:
        succeeds_eventually(DAYMARK, "health", member.endpoint)


@contextmanager
def cluster(count: int, is_running: bool = True) -> Iterator[list[Member]]:
    members = [Member(number, count) for number in range(1, count + 1)]
    if is_running:
        for member in members:
            member.ensure()
        ready(*members)
        members[0].ask("put greeting hello")
    yield members
    for member in members:
        member.lose_data()


def founding_waits_for_the_last_member() -> None:
    with cluster(3, is_running=False) as (late, *early):
        for member in early:
            member.ensure()
        for member in early:
            member.waits(r"no data, but m1 has not \([^;\n]*\)\n")
            assert max(map(len, member.log.read_text().splitlines())) < 300
        late.ensure()
        ready(late, *early)
        assert len(late.ids()) == 3


def one_founder_goes_ahead() -> None:
    """The others have to learn from a member without a quorum that it has no data, also after its restart."""
    with cluster(2, is_running=False) as (first, second):
        second.ensure(state="existing")
        second.waits("founds no cluster")
        for _ in range(2):
            first.ensure()
            eventually("the first member runs", lambda: first.passes("livez"))
            second.kill()
        second.ensure()
        ready(first, second)


def one_member_grows_and_gets_users() -> None:
    with cluster(1) as members:
        members += [Member(2, 3), Member(3, 3)]
        first, second, third = members
        # As after a kill between the last two steps of `ensure`.
        added = first.ask(f"member add m2 --peer-urls={second.peer_url}")
        second.ensure()
        third.ensure()
        ready(*members)
        before = first.ids()
        assert before["m2"] in added and "hello" in third.ask("get greeting")
        for command in ["user add root:secret", "user grant-role root root", "auth enable"]:
            first.ask(command)
        third.lose_data()
        third.ensure()
        third.says("the cluster has users")
        third.ensure("--user=root:secret")
        ready(*members)
        assert dict(first.ids("--user=root:secret").items() - before.items()).keys() == {"m3"}


def a_replica_has_the_last_copy() -> None:
    with cluster(1) as members:
        members.append(Member(2, 2))
        voter, replica = members
        voter.ask(f"member add m2 --replica --peer-urls={replica.peer_url}")
        replica.serve("--initial-cluster-state=existing")
        ready(replica)
        voter.lose_data()
        # After a restart without a leader, the replica serves no clients.
        replica.serve()
        eventually("the replica runs", lambda: replica.passes("livez"))
        voter.ensure()
        voter.waits(f"{replica.host}.* has data")


def a_quorum_is_not_enough() -> None:
    with cluster(5) as (first, *_, down, lost):
        before = first.ids()
        down.kill()
        lost.lose_data()
        lost.ensure()
        lost.waits("only while all other voters are healthy, but m4 is unhealthy")
        assert first.ids() == before
        down.serve()
        lost.says("Removed m5")
        # The next run continues where this one is killed.
        lost.ensure()
        ready(down, lost)
        assert dict(first.ids().items() - before.items()).keys() == {"m5"}


def a_recovery_acts_once_and_on_the_only_copy() -> None:
    with cluster(3) as (first, second, survivor):
        first.lose_data()
        second.kill()
        first.ensure("--recover=m3/1")
        first.waits("no quorum.*m2 is unhealthy")
        survivor.ensure("--recover=m3/1")
        survivor.says("The recovery waits.*m2 has not")
        second.ensure("--recover=m3/1")
        eventually("the second member runs", lambda: second.passes("livez"))
        survivor.says("declined, because m2 has data.*has its data")

        # The two empty ones would be a quorum of a new cluster.
        second.lose_data()
        second.ensure()
        second.waits("no data, but m3 has not")
        survivor.ensure("--recover=m3/1")
        survivor.says("has its data")
        survivor.serve()
        second.waits("m3 has data.*recovery.pod.*restore a backup")

        survivor.ensure("--recover=m3/2")
        ready(first, second, survivor)
        recovered = survivor.ids()
        for member in [survivor, second, first]:
            member.ensure("--recover=m3/2")
            ready(first, second, survivor)
            assert member.ids() == recovered and len(recovered) == 3 and "hello" in member.ask("get greeting")


def a_recovery_must_list_all_voters() -> None:
    with cluster(2) as (first, second):
        first.ask("member add m3 --replica --peer-urls=http://127.0.0.3:2380")
        first.voters = 1
        # After a kill the membership is in the log, and after a clean stop in the database.
        for number, stop in enumerate([signal.SIGKILL, signal.SIGTERM]):
            assert first.process
            first.process.send_signal(stop)
            first.process.wait()
            first.ensure(f"--recover=m1/{number}")
            first.says("its id is")
            assert f"omits voters that may have data: {second.peer_url}. " in first.log.read_text(), first.log.read_text()
            ready(first, second)
            assert len(first.ids()) == 2


def scaling_down_keeps_the_quorum() -> None:
    with cluster(5) as (first, second, third, _, _):
        def prune(count: int) -> CompletedProcess[str]:
            return attempt(DAYMARK, "member", "prune-voters", f"--from={listed(5)}", f"--to={listed(count)}", first.endpoint)

        second.kill()
        third.kill()
        ready(first)
        refused = prune(2)
        assert refused.returncode == 1 and "m2 is unhealthy" in refused.stderr and len(first.ids()) == 5, refused
        for _attempt in range(2):
            done = prune(1)
            assert done.returncode == 0, done
            ready(first)
            assert list(first.ids()) == ["m1"]
        first.kill()
        assert prune(5).returncode == 0 and prune(1).returncode == 1


founding_waits_for_the_last_member()
one_founder_goes_ahead()
one_member_grows_and_gets_users()
a_replica_has_the_last_copy()
a_quorum_is_not_enough()
a_recovery_acts_once_and_on_the_only_copy()
a_recovery_must_list_all_voters()
scaling_down_keeps_the_quorum()
