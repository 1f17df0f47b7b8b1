"""One check for each job of docs/guides/operations.md. The checks run in the order of the page, on one cluster. A check brings
about the situation that its job is for, runs the job's blocks by their number, and looks at the result with other tools
than the job uses. Variants are the other ways that the page and the package describe. Each has machines of its own."""
import json
import re
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from harness.fixtures.waiting import eventually
from harness.jobs.machines import PASSWORD, Machine
from harness.jobs.page import Block

SETTINGS = "/etc/daymark/daymark.env"
REFUSED = "database space exceeded"


@dataclass
class Reader:
    """Somebody who follows the page, and is at the job `title`."""
    page: dict[str, list[Block]]
    site: Path
    daymark: Path
    released: Path
    title: str = ""
    machines: dict[str, Machine] = field(default_factory=dict)

    def machine(self, name: str, program: Path | None = None, address: str = "") -> Machine:
        if name not in self.machines:
            self.machines[name] = Machine(self.site, name, program or self.daymark, address)
        return self.machines[name]

    def members(self) -> list[Machine]:
        return [self.machine(name) for name in "abc"]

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
            list(terminals.map(lambda member: self.run(1, member, member, "Start three members"), members))

    def make_certificates(self, members: list[Machine]) -> None:
        self.run(0, members[0], title="Create and renew certificates")
        for member in members:
            self.run(1, members[0], member, "Create and renew certificates")


Check = Callable[[Reader], None]
CHECKS: dict[str, Check] = {}
VARIANTS: dict[str, Check] = {}


def check(title: str, among: dict[str, Check] = CHECKS) -> Callable[[Check], None]:
    return lambda function: among.update({title: function})


def put(on: Machine, key: str, value: str, etcdctl: str = "etcdctl") -> None:
    """Waits until the member has a leader, because a job may end with an election. Then the put has to succeed."""
    eventually(f"a read on {on.name}", lambda: on.succeeds(f"{etcdctl} get {key}"))
    on.run(f"{etcdctl} put {key} {value}")


def assert_serves(on: Machine, members: list[Machine], scheme: str = "http") -> None:
    """These members are the whole cluster. Each takes writes and has the key from the first jobs."""
    for member in members:
        endpoint = f"{scheme}://{member.address}:2379"
        etcdctl = f"ETCDCTL_ENDPOINTS={endpoint} etcdctl"
        put(on, "after", "job", etcdctl)
        assert on.run(f"{etcdctl} get kept --print-value-only") == "before\n"
    listed = json.loads(on.run("etcdctl member list -w json"))["members"]
    found = sorted((member["name"], member["peerURLs"]) for member in listed)
    assert found == [(member.name, [f"{scheme}://{member.address}:2380"]) for member in members], found


@contextmanager
def restarted_beside_writes(reader: Reader, members: list[Machine]) -> Iterator[None]:
    """Each member gets a new process meanwhile, and no write that a client was told of is lost."""
    client, pids = reader.machine("e"), [member.member_pid() for member in members]
    client.run("etcdctl --endpoints 10.0.0.1:2379 del load/ --prefix")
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


def assert_only_members_reach_the_peer_port(a: Machine) -> None:
    def is_refused(name: str) -> bool:
        # The port speaks no HTTP, so curl always fails. Only a refused handshake ends with an alert.
        return "alert" in a.attempt(f"curl --cacert ca.crt --cert {name}.crt --key {name}.key https://10.0.0.1:2380")[1]

    assert is_refused("client"), "a client can pose as a member"
    assert not is_refused("a")


@check("Start one member")
def start_one_member(reader: Reader) -> None:
    a, client, _ = reader.members()
    a.run("systemctl enable --now daymark")
    put(a, "alone", "before")
    assert not client.succeeds("curl http://10.0.0.1:2379/health")
    reader.run(0, a)
    assert client.run("etcdctl --endpoints 10.0.0.1:2379 get alone --print-value-only") == "before\n"


@check("Start three members")
def start_three_members(reader: Reader) -> None:
    a, _, c = members = reader.members()
    reader.run(0, a)
    # The mistake for the next job: the package has started c alone.
    c.run("systemctl enable --now daymark; systemctl stop daymark")
    for member in members:
        # Small enough for a later job to reach it.
        member.run(f"echo ETCD_QUOTA_BACKEND_BYTES=8000000 >>{SETTINGS}")
    reader.start(members)
    put(a, "kept", "before")
    assert "c is unhealthy" in reader.run(2, a, code=1)
    for member in members:
        assert member.run("test -e /run/daymark.enabled; stat -c %U /var/lib/daymark/data") == "daymark\n"


@check("Fix a cluster ID mismatch")
def correct_a_wrong_first_start(reader: Reader) -> None:
    a, b, c = members = reader.members()
    assert c.run("etcdctl get kept") == ""
    reader.run(0, c)
    assert_serves(b, members)
    assert reader.run(2, a, title="Start three members").count("is healthy") == 3


@check("Check cluster status")
def find_out_what_is_wrong(reader: Reader) -> None:
    a, _, c = members = reader.members()
    # For a moment, the members still report the mistake of the last job.
    eventually("no problem is left", lambda: a.succeeds("daymark status"))
    reader.run(0, a)
    assert not c.succeeds(f"echo ETCD_MAX_TXN_OPS=many >>{SETTINGS}; systemctl restart daymark")
    assert re.search(r"(?i)problem.*\bc\b", reader.run(0, a, code=1))
    last = json.loads(reader.run(1, c).splitlines()[-1])
    assert "ETCD_MAX_TXN_OPS" in last["error"] and last["remedy"]
    c.run(f"sed -i /ETCD_MAX_TXN_OPS/d {SETTINGS}; systemctl start daymark")
    assert_serves(a, members)


@check("Change a setting")
def change_a_setting(reader: Reader) -> None:
    a, _, _ = members = reader.members()
    for member in members:
        assert re.search(r"auto-compaction-retention.*1h", reader.run(0, member))
    with restarted_beside_writes(reader, members):
        reader.run(1, a)
    assert all('"auto-compaction-retention":"1h0m0s"' in member.log() for member in members)
    a.run(f"cp {SETTINGS} right.env; echo export ETCD_MAX_TXN_OPS=7 >>{SETTINGS}")
    assert "export" in reader.run(0, a), "the block reads the file as systemd does"
    a.run(f"echo ETCD_HEARTBEAT_INTERVAL=100ms >>{SETTINGS}")
    assert "ETCD_HEARTBEAT_INTERVAL" in reader.run(0, a, code=1), "the block finds a mistake"
    a.run(f"cp right.env {SETTINGS}")


@check("Upgrade")
def upgrade(reader: Reader) -> None:
    a, _, _ = members = reader.members()
    reader.run(0, a, title="Upgrade")
    a.run("daymark snapshot status before-upgrade.db")
    for member in members:
        member.install(reader.daymark)
    with restarted_beside_writes(reader, members):
        reader.run(1, a, title="Upgrade")
    assert all(Path(f"/proc/{member.member_pid()}/exe").samefile(reader.daymark) for member in members)


@check("Create and renew certificates")
def make_certificates(reader: Reader) -> None:
    reader.make_certificates(reader.members())
    assert reader.machine("b").run("stat -c '%U %a' /etc/daymark/b.key") == "daymark 600\n"


@check("Switch to TLS")
def switch_to_tls(reader: Reader) -> None:
    a, b, _ = members = reader.members()
    for member in members:
        reader.run(0, member, member)
    assert reader.run(1, a).count("is healthy") == 3
    assert_serves(a, members, "https")
    assert not a.succeeds("curl --fail http://10.0.0.2:2379/health")
    assert not a.succeeds("curl --fail --cacert ca.crt https://10.0.0.2:2379/health")
    assert_only_members_reach_the_peer_port(a)

    # A renewal needs no restart.
    pid = b.member_pid()
    reader.run(1, a, b, "Create and renew certificates")
    renewed = a.run("cat b.crt")
    served = "openssl s_client -connect 10.0.0.2:2379 -cert client.crt -key client.key </dev/null"
    eventually("b serves its new certificate", lambda: renewed in a.attempt(served)[1])
    assert b.member_pid() == pid


@check("Add users")
def add_users(reader: Reader) -> None:
    a = reader.machine("a")
    put(a, "jobs/1", "waiting")
    assert reader.run(0, a).endswith("jobs/1\nwaiting\n")
    assert "permission denied" in a.attempt(f"etcdctl --user alice:{PASSWORD} put jobs/1 done")[1]
    a.run(f"daymark health; daymark alarm list --user root; ETCDCTL_USER=root:{PASSWORD} daymark alarm list")
    reader.run(1, a)
    assert "Status: false" in a.run("daymark auth status")
    # Most readers keep their users, so the remaining jobs have to work with them.
    a.run("daymark auth enable")


@check("Back up")
def back_up(reader: Reader) -> None:
    a, spare = reader.machine("a"), reader.machine("f")
    reader.run(0, a)
    spare.run(f"""daymark snapshot restore {a.directory}/home/backup.db --data-dir /var/lib/daymark/data
        chown -R daymark: /var/lib/daymark/data
        systemctl start daymark""")
    assert spare.run(f"etcdctl --user root:{PASSWORD} get kept --print-value-only") == "before\n"
    spare.fail()


@check("Monitor")
def monitor(reader: Reader) -> None:
    a, _, _ = members = reader.members()
    for member in members:
        reader.run(0, member)
    reader.run(1, a)
    for member in members:
        curl = f"curl --silent --fail http://{member.address}:2381"
        assert "\netcd_server_has_leader 1\n" in a.run(f"{curl}/metrics; {curl}/livez; {curl}/health")


@check("The cluster is slow")
def the_cluster_is_slow(reader: Reader) -> None:
    a = reader.machine("a")
    a.run("head -c 100000 /dev/zero | etcdctl put flood/key")
    eventually("top names the prefix", lambda: a.run("etcdctl get flood/key -w json") and "flood/" in reader.run(0, a))


@check("The quota is reached")
def the_quota_is_reached(reader: Reader) -> None:
    a, _, _ = members = reader.members()

    def fill(key: str) -> None:
        write = f"head -c 500000 /dev/urandom | etcdctl put {key}"
        eventually("the quota is reached", lambda: REFUSED in a.attempt(write)[1])
        eventually("the alarm is raised", lambda: "NOSPACE" in reader.run(0, a))

    # History fills it.
    fill("one")
    reader.run(1, a)
    assert_serves(a, members, "https")
    # Keys fill it.
    fill("jobs/2024-01/$(date +%N)")
    reader.run(2, a)
    reader.run(1, a)
    assert_serves(a, members, "https")
    assert a.run("etcdctl alarm list") == ""


@check("The disk is nearly full")
def the_disk_is_nearly_full(reader: Reader) -> None:
    a, _, c = members = reader.members()
    history = json.loads(a.run("etcdctl put kept before -w json"))["header"]["revision"]
    put(a, "kept", "before")
    at_c = "ETCDCTL_ENDPOINTS=https://10.0.0.3:2379 etcdctl"
    pid, used_mib = c.member_pid(), int(c.run("df -m --output=used /var/lib/daymark").split()[1])
    c.run(f"mount -o remount,size={used_mib + 100}m /var/lib/daymark")
    eventually("c refuses writes", lambda: REFUSED in a.attempt(f"{at_c} put more data")[1])
    assert a.run("etcdctl alarm list") == ""
    assert re.search(r"disk.*\bc\b|\bc\b.*disk", a.attempt("daymark status")[1])
    assert not c.succeeds("curl --fail http://127.0.0.1:2381/health")
    reader.run(0, c)
    reader.run(1, a)
    assert "compacted" in a.attempt(f"{at_c} get kept --rev {history}")[1]
    c.run("mount -o remount,size=4g /var/lib/daymark")
    eventually("c has noticed the space", lambda: c.succeeds("curl --fail http://127.0.0.1:2381/health"))
    assert_serves(a, members, "https")
    assert c.member_pid() == pid


@check("Replace a member")
def replace_a_member(reader: Reader) -> None:
    a, b, c = reader.members()
    c.fail()
    eventually("a and b have a leader", lambda: a.succeeds("daymark health --endpoints 10.0.0.1:2379,10.0.0.2:2379"))
    d = reader.machine("d")
    reader.run(1, a, d, "Create and renew certificates")
    printed = re.findall(r'^(ETCD_\w+)="(.*)"$', reader.run(0, a), re.MULTILINE)
    reader.run(1, d)
    written = re.findall(r"^(ETCD_\w+)=(.*)$", d.read(SETTINGS), re.MULTILINE)[:4]
    # The order of the members does not count.
    assert {name: set(value.split(",")) for name, value in printed} == {
        name: set(value.split(",")) for name, value in written}
    reader.run(2, a)
    assert_serves(a, [a, b, d], "https")


@check("Disaster recovery")
def recover_from_a_lost_majority(reader: Reader) -> None:
    a = reader.machine("a")
    for name in "bd":
        reader.machine(name).fail()
    assert not a.succeeds("etcdctl --command-timeout 1s put lost write")
    reader.run(0, a)
    assert_serves(a, [a], "https")
    assert "FORCE_NEW_CLUSTER" not in a.read(SETTINGS)


@check("Upgrade from the last release", VARIANTS)
def upgrade_from_the_last_release(reader: Reader) -> None:
    members = [reader.machine(name, reader.released) for name in "abc"]
    reader.start(members)
    put(members[0], "kept", "before")
    CHECKS["Upgrade"](reader)


@check("A new cluster with TLS", VARIANTS)
def a_new_cluster_with_tls(reader: Reader) -> None:
    a, _, _ = members = reader.members()
    reader.make_certificates(members)

    def start(member: Machine) -> None:
        *settings, enable = reader.page["Start three members"][1].text_for(member.name, member.address).splitlines()
        tls = reader.page["Switch to TLS"][0].text_for(member.name, member.address).splitlines()[:-2]
        member.run("\n".join([*settings, *tls, enable]))

    with ThreadPoolExecutor() as terminals:
        list(terminals.map(start, members))
    reader.run(1, a, title="Switch to TLS")
    put(a, "kept", "before")
    assert_serves(a, members, "https")


@check("The packaged example of TLS", VARIANTS)
def the_packaged_example_of_tls(reader: Reader) -> None:
    """Each line of the example is switched on, but for the list of members."""
    a = reader.machine("a")
    reader.make_certificates([a])
    a.run(f"sed -i -E '/INITIAL_CLUSTER=/!s/^#ETCD_/ETCD_/; /(CLIENT|PEER)_URLS/s/http:/https:/g' {SETTINGS}")
    a.run("echo secret >password && install -o daymark -m 600 password /etc/daymark/root-password")
    a.run("systemctl start daymark")
    certificates = "--cacert ca.crt --cert client.crt --key client.key"
    put(a, "key", "value", f"etcdctl --endpoints https://10.0.0.1:2379 {certificates} --user root:secret")
    assert_only_members_reach_the_peer_port(a)
