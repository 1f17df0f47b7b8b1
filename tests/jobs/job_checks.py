"""One check for each job of docs/operations.md. A check brings about the situation that the job is for, runs the job's
blocks by their number, and looks at the result with other tools than the job uses."""
import json
import re
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from machines import PASSWORD, Machine, eventually
from page import Block

SETTINGS = "/etc/daymark/daymark.env"
REFUSED = "database space exceeded"


@dataclass
class Job:
    """One job of the page, on machines of its own."""
    title: str
    page: dict[str, list[Block]]
    site: Path
    daymark: Path
    released: Path
    machines: list[Machine] = field(default_factory=list)

    def machine(self, name: str, program: Path | None = None) -> Machine:
        self.machines.append(Machine(self.site, name, program or self.daymark))
        return self.machines[-1]

    def run(self, number: int, on: Machine, values_of: Machine | None = None, title: str = "", code: int = 0) -> str:
        """Runs a block of this job, or of the job `title`. `values_of` fills in its first line."""
        block = self.page[title or self.title][number]
        ended, output = on.attempt(block.text_for(values_of.name, values_of.address) if values_of else block.text)
        assert ended == code, f"the block in line {block.line} ended with {ended} on {on.name}:\n{output}"
        block.has_run = True
        return output

    def start(self, members: list[Machine]) -> None:
        """Starts members as the page says, in a terminal for each."""
        with ThreadPoolExecutor() as terminals:
            list(terminals.map(lambda member: self.run(0, member, member, "Start three members"), members))

    def cluster(self, setting: str = "", program: Path | None = None) -> list[Machine]:
        """Three members that have the key of `assert_serves`."""
        members = [self.machine(name, program) for name in "abc"]
        for member in members:
            member.run(f"echo {setting} >>{SETTINGS}")
        self.start(members)
        put(members[0], "kept", "before")
        return members

    def make_certificates(self, members: list[Machine]) -> None:
        self.run(0, members[0], title="Make certificates")
        for member in members:
            self.run(1, members[0], member, "Make certificates")


CHECKS: dict[str, Callable[[Job], None]] = {}


def check(title: str) -> Callable[[Callable[[Job], None]], None]:
    return lambda function: CHECKS.update({title: function})


def put(on: Machine, key: str, value: str, etcdctl: str = "etcdctl") -> None:
    """Waits until the member has a leader, because a job may end with an election. Then the put has to succeed."""
    eventually(f"a read on {on.name}", lambda: on.succeeds(f"{etcdctl} get {key}"))
    on.run(f"{etcdctl} put {key} {value}")


def assert_serves(on: Machine, members: list[Machine], scheme: str = "http") -> None:
    """These members are the whole cluster. Each takes writes and has the key from before the job."""
    for member in members:
        endpoint = f"{scheme}://{member.address}:2379"
        etcdctl = f"ETCDCTL_ENDPOINTS={endpoint} etcdctl"
        put(on, "after", "job", etcdctl)
        assert on.run(f"{etcdctl} get kept --print-value-only") == "before\n"
    listed = json.loads(on.run("etcdctl member list -w json"))["members"]
    found = sorted((member["name"], member["peerURLs"]) for member in listed)
    assert found == [(member.name, [f"{scheme}://{member.address}:2380"]) for member in members], found


@contextmanager
def restarted_beside_writes(job: Job, members: list[Machine]) -> Iterator[None]:
    """Each member gets a new process meanwhile, and no write that a client was told of is lost."""
    client, pids = job.machine("e"), [member.member_pid() for member in members]
    etcdctl = "etcdctl --endpoints " + ",".join(f"{member.address}:2379" for member in members)
    is_over = threading.Event()

    def write() -> int:
        count = 0
        while not is_over.wait(0.05):
            # The job stops members meanwhile, so this waits until the cluster takes the write.
            eventually("a put under load", partial(client.succeeds, f"{etcdctl} put load/{count} value"))
            count += 1
        return count

    with ThreadPoolExecutor() as background:
        written = background.submit(write)
        try:
            yield
        finally:
            is_over.set()
    assert len(client.run(f"{etcdctl} get load/ --prefix --keys-only").split()) == written.result() > 0
    assert all(member.member_pid() != pid for member, pid in zip(members, pids))
    assert_serves(members[0], members)


@check("Start one member")
def start_one_member(job: Job) -> None:
    a, client = job.machine("a"), job.machine("b")
    a.run("systemctl enable --now daymark")
    put(a, "kept", "before")
    get = "etcdctl --endpoints 10.0.0.1:2379 get kept --print-value-only"
    assert not client.succeeds("curl http://10.0.0.1:2379/health")
    job.run(0, a)
    assert client.run(get) == "before\n"


@check("Start three members")
def start_three_members(job: Job) -> None:
    members = job.cluster()
    assert job.run(1, members[0]).count("is healthy") == 3
    assert_serves(members[0], members)
    for member in members:
        assert member.run("test -e /run/daymark.enabled; stat -c %U /var/lib/daymark/data") == "daymark\n"


@check("Correct a wrong first start")
def correct_a_wrong_first_start(job: Job) -> None:
    a, b, c = members = [job.machine(name) for name in "abc"]
    # The package has started it alone.
    c.run("systemctl enable --now daymark; systemctl stop daymark")
    job.start(members)
    put(a, "kept", "before")
    assert c.run("etcdctl get kept") == ""
    job.run(0, c)
    assert_serves(b, members)


@check("Find out what is wrong")
def find_out_what_is_wrong(job: Job) -> None:
    a, _, c = job.cluster()
    job.run(0, a)
    assert not c.succeeds(f"echo ETCD_QUOTA_BACKEND_BYTES=8GiB >>{SETTINGS}; systemctl restart daymark")
    assert re.search(r"(?i)problem.*\bc\b", job.run(0, a, code=1))
    last = json.loads(job.run(1, c).splitlines()[-1])
    assert "ETCD_QUOTA_BACKEND_BYTES" in last["error"] and last["remedy"]


@check("Change a setting")
def change_a_setting(job: Job) -> None:
    members = job.cluster()
    for member in members:
        assert re.search(r"auto-compaction-retention.*1h", job.run(0, member))
    with restarted_beside_writes(job, members):
        job.run(1, members[0])
    assert all('"auto-compaction-retention":"1h0m0s"' in member.log() for member in members)
    members[0].run(f"echo export ETCD_MAX_TXN_OPS=7 >>{SETTINGS}")
    assert "export" in job.run(0, members[0]), "the block reads the file as systemd does"
    members[0].run(f"echo ETCD_HEARTBEAT_INTERVAL=100ms >>{SETTINGS}")
    assert "ETCD_HEARTBEAT_INTERVAL" in job.run(0, members[0], code=1), "the block finds a mistake"


@check("Upgrade")
def upgrade(job: Job) -> None:
    members = job.cluster(program=job.released)
    job.run(0, members[0])
    members[0].run("daymark snapshot status before-upgrade.db")
    for member in members:
        member.install(job.daymark)
    with restarted_beside_writes(job, members):
        job.run(1, members[0])
    assert all(Path(f"/proc/{member.member_pid()}/exe").samefile(job.daymark) for member in members)


@check("Make certificates")
def make_certificates(job: Job) -> None:
    a, b, _ = members = [job.machine(name) for name in "abc"]
    job.make_certificates(members)
    assert b.run("stat -c '%U %a' /etc/daymark/b.key") == "daymark 600\n"

    # A new cluster with TLS, as the page describes it below "Switch to TLS".
    def start(member: Machine) -> None:
        *settings, enable = job.page["Start three members"][0].text_for(member.name, member.address).splitlines()
        tls = job.page["Switch to TLS"][0].text_for(member.name, member.address).splitlines()[:-2]
        member.run("\n".join([*settings, *tls, enable]))

    with ThreadPoolExecutor() as terminals:
        list(terminals.map(start, members))
    job.run(1, a, title="Switch to TLS")
    put(a, "kept", "before")
    assert_serves(a, members, "https")


@check("Switch to TLS")
def switch_to_tls(job: Job) -> None:
    a, b, _ = members = job.cluster()
    job.make_certificates(members)
    for member in members:
        job.run(0, member, member)
    assert job.run(1, a).count("is healthy") == 3
    assert_serves(a, members, "https")
    assert not a.succeeds("curl --fail http://10.0.0.2:2379/health")
    assert not a.succeeds("curl --fail --cacert ca.crt https://10.0.0.2:2379/health")

    # A renewal needs no restart.
    pid = b.member_pid()
    job.run(1, a, b, "Make certificates")
    renewed = a.run("cat b.crt")
    served = "openssl s_client -connect 10.0.0.2:2379 -cert client.crt -key client.key </dev/null"
    eventually("b serves its new certificate", lambda: renewed in a.attempt(served)[1])
    assert b.member_pid() == pid


@check("Add users")
def add_users(job: Job) -> None:
    a, _, _ = members = job.cluster()
    put(a, "jobs/1", "waiting")
    assert job.run(0, a).endswith("jobs/1\nwaiting\n")
    assert "user name is empty" in a.attempt("etcdctl get jobs/1")[1]
    assert "permission denied" in a.attempt(f"etcdctl --user alice:{PASSWORD} put jobs/1 done")[1]
    a.run("daymark health; curl --fail http://127.0.0.1:2379/readyz; daymark status --user root")
    a.run(f"ETCDCTL_USER=root:{PASSWORD} daymark compact")
    job.run(1, a)
    assert_serves(a, members)


@check("Back up")
def back_up(job: Job) -> None:
    a, _, _ = job.cluster()
    job.run(0, a)
    d = job.machine("d")
    d.run(f"""daymark snapshot restore {a.directory}/home/backup.db --data-dir /var/lib/daymark/data
        chown -R daymark: /var/lib/daymark/data
        systemctl start daymark""")
    assert d.run("etcdctl get kept --print-value-only") == "before\n"


@check("Monitor")
def monitor(job: Job) -> None:
    members = job.cluster()
    for member in members:
        job.run(0, member)
    job.run(1, members[0])
    for member in members:
        curl = f"curl --silent --fail http://{member.address}:2381"
        assert "\netcd_server_has_leader 1\n" in members[0].run(f"{curl}/metrics; {curl}/livez; {curl}/health")


@check("Replace a member")
def replace_a_member(job: Job) -> None:
    a, b, c = job.cluster()
    c.fail()
    eventually("a and b have a leader", lambda: a.succeeds("daymark health"))
    printed = re.findall(r'^(ETCD_\w+)="(.*)"$', job.run(0, a), re.MULTILINE)
    d = job.machine("d")
    job.run(1, d)
    written = dict(line.split("=", 1) for line in d.read(SETTINGS).splitlines()[-4:])
    # The order of the members does not count.
    assert {name: set(value.split(",")) for name, value in printed} == {
        name: set(value.split(",")) for name, value in written.items()}
    assert_serves(a, [a, b, d])


@check("Recover from a lost majority")
def recover_from_a_lost_majority(job: Job) -> None:
    a, b, c = job.cluster()
    b.fail()
    c.fail()
    assert not a.succeeds("etcdctl --command-timeout 1s put lost write")
    job.run(0, a)
    assert_serves(a, [a])
    assert "FORCE_NEW_CLUSTER" not in a.read(SETTINGS)


@check("The quota is reached")
def the_quota_is_reached(job: Job) -> None:
    a, _, _ = members = job.cluster("ETCD_QUOTA_BACKEND_BYTES=8000000")

    def fill(key: str) -> None:
        write = f"head -c 500000 /dev/urandom | etcdctl put {key}"
        eventually("the quota is reached", lambda: REFUSED in a.attempt(write)[1])
        eventually("the alarm is raised", lambda: "NOSPACE" in job.run(0, a))

    # History fills it.
    fill("one")
    job.run(1, a)
    assert_serves(a, members)
    # Keys fill it.
    fill("jobs/2024-01/$(date +%N)")
    job.run(2, a)
    job.run(1, a)
    assert_serves(a, members)
    assert a.run("etcdctl alarm list") == ""


@check("The disk is nearly full")
def the_disk_is_nearly_full(job: Job) -> None:
    a, _, c = members = job.cluster()
    # Now the first one is history.
    put(a, "kept", "before")
    pid, used_mib = c.member_pid(), int(c.run("df -m --output=used /var/lib/daymark").split()[1])
    c.run(f"mount -o remount,size={used_mib + 100}m /var/lib/daymark")
    eventually("c refuses writes", lambda: REFUSED in c.attempt("etcdctl put more data")[1])
    assert a.run("etcdctl alarm list") == ""
    assert re.search(r"disk.*\bc\b|\bc\b.*disk", a.attempt("daymark status")[1])
    assert not c.succeeds("curl --fail http://127.0.0.1:2379/health")
    job.run(0, c)
    assert "compacted" in c.attempt("etcdctl get kept --rev 2")[1]
    c.run("mount -o remount,size=4g /var/lib/daymark")
    assert_serves(a, members)
    assert c.member_pid() == pid
