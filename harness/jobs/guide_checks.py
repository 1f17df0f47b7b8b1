"""One check for the README and for each guide. A check provides what its page assumes, runs the page's blocks in order,
and looks for the results that the page promises. It changes only sample values, such as a time or a revision."""
import json
import re
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import ROOT, TOOLS
from harness.fixtures.waiting import eventually
from harness.jobs import page
from harness.jobs.job_checks import SETTINGS, Reader, assert_serves, put
from harness.jobs.machines import PASSWORD, Machine, Terminal

BACKUPS = "/var/backups/daymark"
# The pages with commands that have no check here, and what tests them instead.
ELSEWHERE = {
    "operations": "job_checks.py",
    "kubernetes": "harness/nodes",
    "helm": "harness/nodes",
    "evaluate": "harness/nodes",
    "install": "harness/packaging and the system tests of `install`, with commands of their own",
    "client": "its Rust code is a doctest; its commands need Cargo",
}


class Guide:
    """The blocks of a page that its check has not taken yet."""

    def __init__(self, path: Path) -> None:
        self.left = page.commands(path.read_text())

    def take(self, words: str, values: dict[str, str] | None = None) -> str:
        """The next block, which must contain `words`. `values` replaces its sample values."""
        block = self.left.pop(0)
        print(f"--- line {block.line} ---", flush=True)
        assert words in block.text, f"the block in line {block.line} has no check: {words!r} was expected"
        return filled(block.text, values or {})

    def skip(self, words: str, why: str) -> None:
        self.take(words)
        print(f"not run: {why}")


Check = Callable[[Guide, Reader], None]
GUIDES: dict[str, Check] = {}


def check(function: Check) -> Check:
    """The function is named after its page."""
    GUIDES[function.__name__] = function
    return function


def follow(name: str, reader: Reader) -> None:
    guide = Guide(page.GUIDES[name])
    GUIDES[name](guide, reader)
    assert not guide.left, f"the check does not run the blocks in the lines {[block.line for block in guide.left]}"


def filled(text: str, values: dict[str, str]) -> str:
    for sample, value in values.items():
        assert sample in text, f"{sample!r} is not in:\n{text}"
        text = text.replace(sample, value)
    return text


def alone(reader: Reader, name: str = "a") -> Machine:
    """A cluster of one member that other machines can reach."""
    machine = reader.machine(name)
    machine.run(filled(reader.page["Start one member"][0].text, {"10.0.0.1": machine.address}))
    return machine


def revision(on: Machine) -> int:
    return json.loads(on.run("etcdctl get any -w json"))["header"]["revision"]


def value(on: Machine, key: str) -> str:
    return on.run(f"daymark get {key} --print-value-only").strip()


def quiet_moment(on: Machine) -> str:
    """A time well after the last write and before the next. A backup's times are accurate to about a second."""
    time.sleep(3)
    moment = on.run("date '+%F %T'").strip()
    time.sleep(3)
    return moment


@check
def readme(guide: Guide, reader: Reader) -> None:
    a = reader.machine("a")
    guide.skip("./run.sh", "CI builds and tests")
    demo = Terminal(a, guide.take("daymark demo"))
    demo.expect("3 of 3 members serve")
    a.run("curl --fail --silent http://127.0.0.1:23794")
    export, watch = guide.take("daymark watch").splitlines()
    a.run(export)
    Terminal(a, watch).interrupt_at("PUT\ndemo/")
    assert re.search("(?s)- waiting.*[+] running", a.run(guide.take("daymark history")))
    consumer = Terminal(a, guide.take("bookmark watch"))
    consumer.expect("(?s)PUT.*jobs/2.*DELETE.*jobs/1")
    demo.type("kill leader")
    demo.expect("2 of 3 members serve")
    put(a, "jobs/3", "waiting")
    consumer.interrupt_at("jobs/3")
    demo.type("quit")
    demo.wait()
    guide.skip("scripts/package", "the suite `packaging` builds and installs the package")


@check
def backup(guide: Guide, reader: Reader) -> None:
    a, _, _ = members = reader.members()
    reader.start(members)
    put(a, "kept", "before")
    a.run("daymark tenant create blue --allow-unprotected; daymark put --tenant blue kept before")
    running = Terminal(a, guide.take("backup run"))
    eventually("the first backup", lambda: a.succeeds(f"daymark backup verify --from {BACKUPS} --tenant blue"))
    # A tenant's first backup may end after the cluster's. Only the cluster's next file then refers to it.
    eventually("a backup with all tenants", lambda: a.succeeds(f"daymark backup verify --from {BACKUPS}"))
    a.run(guide.take("backup list"))
    assert "the hash that the cluster had" in a.run(guide.take("backup verify"))
    a.run(guide.take("snapshot save"))
    moment = {"2026-03-01 14:05": quiet_moment(a)}
    a.run("daymark put kept mistake; daymark put --tenant blue kept mistake")
    running.interrupt_at("")
    a.run(f"daymark backup run --to {BACKUPS} --once; cp -a {BACKUPS} {reader.site}/backups")

    restore = guide.take("backup restore", moment)
    for member in members:
        member.run(f"systemctl stop daymark; cp -aT {reader.site}/backups {BACKUPS}")
        member.run(filled(restore, {"--name a": f"--name {member.name}", " http://10.0.0.1": f" http://{member.address}"}))
        member.run(f"chown -R daymark: /var/lib/daymark/restored; echo ETCD_DATA_DIR=/var/lib/daymark/restored >>{SETTINGS}")
    with ThreadPoolExecutor() as terminals:
        list(terminals.map(lambda member: member.run("systemctl start daymark"), members))
    assert_serves(a, members)
    assert revision(a) > 1_000_000_000

    a.run("cp -a /var/lib/daymark/data /var/backups/copy")
    a.run(guide.take("snapshot salvage"))
    a.run("daymark snapshot status salvaged.db")

    a.run(f"daymark put --tenant blue kept mistake; daymark user add root:{PASSWORD}; daymark auth enable")
    a.run(guide.take("--into-tenant", moment))
    assert value(a, f"kept --tenant blue --user root:{PASSWORD}") == "before"


@check
def bookmarks(guide: Guide, reader: Reader) -> None:
    a = alone(reader)
    # The events come twice, because --peek does not acknowledge them.
    Terminal(a, guide.take("bookmark create worker")).interrupt_at("(?s)worker.*waiting.*running.*waiting.*running")
    Terminal(a, guide.take("-- tee -a events.log")).interrupt_at("dGFza3MvMg==")
    go_consumer(guide, reader)
    python_consumer(guide, a)
    script = guide.take("bookmark recover")
    assert "tasks/2" in a.run(script)
    a.run("daymark bookmark delete archiver")
    assert "can begin again" in a.run(script)
    assert "tasks/2" in a.run(script)
    put(a, "jobs/1", "earlier")
    a.run(guide.take("--start-revision", {"1042": str(revision(a))}))
    assert "earlier" in a.run("daymark bookmark watch scheduler --peek")


def go_consumer(guide: Guide, reader: Reader) -> None:
    """A new project outside the checkout, with TLS and a user."""
    b = reader.machine("b")
    authority, member = reader.page["Create and renew certificates"]
    b.run(authority.text + member.text_for(b.name, b.address))
    Terminal(b, """daymark --listen-client-urls https://127.0.0.1:2379 --advertise-client-urls https://127.0.0.1:2379 \
        --cert-file b.crt --key-file b.key --trusted-ca-file ca.crt --client-cert-auth""").expect("ready to serve client requests")
    b.run(f"""export ETCDCTL_ENDPOINTS=https://127.0.0.1:2379 ETCDCTL_CACERT=$PWD/ca.crt ETCDCTL_CERT=$PWD/client.crt
        export ETCDCTL_KEY=$PWD/client.key CLONE={ROOT}
        daymark user add root:{PASSWORD}; daymark auth enable; daymark put jobs/1 waiting""")
    # A site has no network, so the modules come from the cache that tests/tools/install.sh has filled.
    ask = '. scripts/common.sh; install_go; "$go" env GOROOT GOMODCACHE GOCACHE'
    root, modules, cache = subprocess.check_output(["bash", "-c", ask], cwd=ROOT, text=True).splitlines()
    b.run(f"export PATH={root}/bin:$PATH GOMODCACHE={modules} GOCACHE={cache} GOPROXY=off GOSUMDB=off GOFLAGS=-trimpath")
    b.run(guide.take("go mod init"))
    (program,) = re.findall(r"(?s)```go\n(.*?)```", page.GUIDES["bookmarks"].read_text())
    (b.directory / "home/billing/main.go").write_text(program)
    b.run("cd billing\n" + guide.take("go build"))
    b.run(guide.take("role add"))
    billing = Terminal(b, "cd billing\n" + guide.take("./billing"))
    billing.expect("PUT jobs/1")
    b.run("daymark del jobs/1")
    eventually("the invoice", lambda: value(b, "invoices/jobs/1") == "open")
    billing.interrupt_at("DELETE jobs/1")
    Terminal(b, f"""ETCDCTL_PASSWORD=secret PYTHONPATH={TOOLS}/client-python {sys.executable} $CLONE/consumers/python/consume.py \
        indexer jobs/ --cacert ca.crt --cert client.crt --key client.key --user billing""").interrupt_at("listing all keys")
    owners = [bookmark["owner"] for bookmark in json.loads(b.run("daymark bookmark list -w json"))["bookmarks"]]
    assert owners == ["billing", "billing"], owners


def python_consumer(guide: Guide, a: Machine) -> None:
    guide.skip("pip install", "tests/tools/install.sh installs these versions")
    a.run(f"export CLONE={ROOT} PYTHONPATH={TOOLS}/client-python PATH={Path(sys.executable).parent}:$PATH")
    command = guide.take("consume.py")
    indexer = Terminal(a, command)
    indexer.expect("LIST tasks/1 running\nLIST tasks/2 waiting")
    a.run("systemctl restart daymark")
    put(a, "tasks/3", "live")
    eventually("the acknowledgement", lambda: not a.run("daymark bookmark watch indexer --peek"))
    indexer.interrupt_at("tasks/3 live")
    a.run("daymark del tasks/1; daymark put other key; daymark compact --yes")
    Terminal(a, command).interrupt_at("^DELETE tasks/1")


@check
def console(guide: Guide, reader: Reader) -> None:
    a = reader.machine("a")
    Terminal(a, guide.take("--listen-console-urls"))
    eventually("the console", lambda: "<title>" in a.attempt("curl --silent http://127.0.0.1:2382")[1])


@check
def fleet(guide: Guide, reader: Reader) -> None:
    shell = Terminal(reader.machine("a"))
    client = "ETCDCTL_ENDPOINTS=https://127.0.0.1:2779 ETCDCTL_CERT=blue-apiserver.crt ETCDCTL_KEY=blue-apiserver.key"
    for words in ["openssl", "start directory", "add-cell", "daymark proxy", "tenant create"]:
        shell.run(guide.take(words))
    assert "hello" in shell.run(guide.take("fleet status"))
    for words, is_split in [("fleet move", False), ("fleet split", True), ("backup restore", True), ("tenant save", False)]:
        shell.run(guide.take(words))
        assert "hello" in shell.run(f"{client} etcdctl get /registry/leases/example")
        assert ("blue.leases" in shell.run("daymark fleet status; daymark tenant list --fleet")) == is_split


@check
def migration(guide: Guide, reader: Reader) -> None:
    a, _, _ = old = reader.members()
    cluster = ",".join(f"{member.name}=http://{member.address}:2380" for member in old)
    for member in old:
        Terminal(member, f"""sh -c 'echo $$ >etcd.pid; exec "$@"' - \
            {TOOLS}/etcd-3.7/etcd --name {member.name} --initial-cluster {cluster} 2>etcd.log \
            --listen-peer-urls http://0.0.0.0:2380 --initial-advertise-peer-urls http://{member.address}:2380 \
            --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://{member.address}:2379""")
    put(a, "config/early", "before")
    # The machines of a site see each other's processes.
    own = {"--from-etcd": "--from-etcd=$(cat etcd.pid)"}
    assert "Writes will pause" in a.run(guide.take("daymark check", own))
    for words in ["snapshot save", "etcdutl", "--restored", "--originals-to"]:
        guide.skip(words, "harness/models/ways_back.py runs it with each version of etcd")
    migrate = Terminal(a, guide.take("daymark migrate"))
    eventually("the snapshot", lambda: a.succeeds("test -e etcd.db"))
    put(a, "config/late", "meanwhile")
    last = revision(a)
    restore = guide.take("snapshot restore")

    def start(name: str, new: Machine) -> None:
        new.run(f"cp {a.directory}/home/etcd.db .")
        new.run(filled(restore, {"--name a": f"--name {name}", " http://10.0.1.1": f" http://{new.address}"}))
        new.run("chown -R daymark: /var/lib/daymark/data")
        new.run(filled(reader.page["Start three members"][1].text_for(name, new.address), {"10.0.0.": "10.0.1."}))

    new = [reader.machine(name, address=f"10.0.1.{number}") for number, name in enumerate("def", 1)]
    with ThreadPoolExecutor() as terminals:
        list(terminals.map(start, "abc", new))
    migrate.expect("ready: ")
    migrate.type("switch")
    migrate.wait()
    assert (value(new[0], "config/late"), revision(new[0])) == ("meanwhile", last)
    assert not a.succeeds("etcdctl put config/lost write")

    a.run(f"echo {new[0].address} cloud.example.org >>/etc/hosts")
    Terminal(a, guide.take("daymark mirror"))
    eventually("the mirrored key", lambda: value(new[0], "east/config/early") == "before")


@check
def monitoring(guide: Guide, reader: Reader) -> None:
    top = Terminal(alone(reader), guide.take("daymark top"))
    top.expect("Members:")
    top.type("q")
    top.wait()


@check
def replicas(guide: Guide, reader: Reader) -> None:
    a, east = reader.machine("a"), reader.machine("b", address="10.1.0.1")
    for machine in [a, east]:
        machine.run(f"printf '%s\\n' ETCD_PEER_AUTO_TLS=true ETCD_LISTEN_PEER_URLS=https://{machine.address}:2380 >>{SETTINGS}")
    a.run(f"printf '%s\\n' ETCD_NAME=a ETCD_INITIAL_ADVERTISE_PEER_URLS=https://{a.address}:2380 >>{SETTINGS}")
    put(alone(reader), "kept", "before")
    settings = "".join(re.findall(r"(?m)^ETCD_.*\n", a.run(guide.take("--replica"))))
    east.run(f"cat >>{SETTINGS} <<EOF\n{settings}EOF\nsystemctl start daymark")
    assert value(east, "kept") == "before"

    numbered = reader.machine("c")
    numbered.run(f"export ETCDCTL_ENDPOINTS={a.address}:2379")
    numbered.run(guide.take("ensure-replica"))
    assert "read-2" in a.run("etcdctl member list")
    numbered.run(guide.take("prune-replicas"))
    listed = a.run("etcdctl member list")
    assert "east-1" in listed and "read-2" not in listed


@check
def benchmarking(guide: Guide, reader: Reader) -> None:
    a = alone(reader)
    put(a, "application", "key")
    short = "compare --rounds 1 --seconds 0.2 --loads lone-put"
    assert "compared with etcd" in a.run(guide.take("--etcd", {"compare": short, "/usr/bin/etcd": f"{TOOLS}/etcd-3.7/etcd"}))
    clusters = {"compare": short, "etcd.example.org": a.address, "daymark.example.org": a.address}
    assert "Daymark B" in a.run(guide.take("--to", clusters))
    incident = {"incidents": "incidents --loads own-kill", "/usr/bin/etcd": f"{TOOLS}/etcd-3.7/etcd"}
    assert "none was applied twice" in a.run(guide.take("--preset incidents", incident))
    small = {"--rate 5000 --duration 60": "--rate 20 --duration 1", "0.05": "60"}
    assert "/daymark-bench/" in a.run(guide.take("bench put", small))


@check
def scaling(guide: Guide, reader: Reader) -> None:
    a = reader.machine("a")
    authority, member = reader.page["Create and renew certificates"]
    a.run(authority.text + filled(member.text, {"DNS:localhost": "DNS:m1,DNS:m2,DNS:m3"}))
    a.run("echo 127.0.0.1 m1 m2 m3 >>/etc/hosts")
    Terminal(a, """daymark --listen-client-urls https://127.0.0.1:2379 --advertise-client-urls https://m1:2379 \
        --cert-file a.crt --key-file a.key --trusted-ca-file ca.crt""").expect("ready to serve client requests")
    assert "latency" in a.run(guide.take("daymark bench", {"--nodes 5000": "--nodes 20", "--duration 600": "--duration 2"}))


@check
def tenants(guide: Guide, reader: Reader) -> None:
    old, new, host = alone(reader, "a"), alone(reader, "b"), reader.machine("c")
    assert "hello" not in old.run(guide.take("tenant create play"))
    assert value(old, "greeting --tenant play") == "hello"

    host.run(f"export PATH={TOOLS}/kube-apiserver:$PATH")
    shell = Terminal(host)
    for words in ["openssl", "auth enable", "tenant create blue", "kube-apiserver"]:
        shell.run(guide.take(words))
    assert shell.run(guide.take("--tenant blue")).count("/registry/namespaces/default\n") == 1
    guide.skip("kamaji", "it needs Kamaji")
    shell.run(guide.take("--requests-per-second"))
    assert json.loads(shell.run("daymark tenant show blue -w json"))["settings"]["requests_per_second"] == 500
    (described,) = re.findall(r"(?s)```yaml\n(.*?)```", page.GUIDES["tenants"].read_text())
    (host.directory / "home/tenants.yaml").write_text(described)
    assert re.search("create play.*requests_per_second 500", shell.run(guide.take("tenant apply")))
    assert "/registry/namespaces/default" in shell.run(guide.take("tenant branch"))
    shell.run(guide.take("tenant save"))
    assert "default" in shell.run("daymark get /registry/namespaces/ --prefix --keys-only --tenant blue-copy")

    for machine, name in [(old, "old"), (new, "new")]:
        old.run(f"echo {machine.address} {name}.example.org >>/etc/hosts")
        machine.run(f"daymark user add root:{PASSWORD}; daymark auth enable; export ETCDCTL_USER=root:{PASSWORD}")
    old.run("daymark tenant create blue; daymark put --tenant blue kept before")
    move = Terminal(old, guide.take("tenant move"))
    move.expect("ready: ")
    move.type("switch")
    move.wait()
    assert value(new, "kept --tenant blue") == "before"


@check
def troubleshooting(guide: Guide, reader: Reader) -> None:
    a, _, c = members = reader.members()
    reader.start(members)
    c.run("systemctl stop daymark")
    code, output = a.attempt(guide.take("daymark status"))
    assert code == 1 and "c is down" in output, output


@check
def undo(guide: Guide, reader: Reader) -> None:
    a = alone(reader)
    a.run("etcdctl put jobs/0 waiting; etcdctl put jobs/17 waiting; etcdctl del jobs/ --prefix")
    mistake = revision(a)
    put(a, "jobs/17", "again")
    assert re.search(f"revision {mistake} .*deleted 2 keys", a.run(guide.take("daymark history")))
    code, output = a.attempt(guide.take("--apply", {"48211": str(mistake)}))
    assert code == 1 and "1 key changed afterwards" in output, output
    assert (value(a, "jobs/0"), value(a, "jobs/17")) == ("waiting", "again")

    running = Terminal(a, f"daymark backup run --to {BACKUPS} --every 1s")
    verify = f"daymark backup verify --from {BACKUPS}"
    eventually("the first backup", lambda: a.succeeds(verify))
    since = quiet_moment(a).split()[1]
    a.run("etcdctl del jobs/0")
    until = quiet_moment(a).split()[1]
    put(a, "other", "key")
    eventually("the last change is backed up", lambda: a.succeeds(f"{verify} --revision {revision(a)}"))
    running.interrupt_at("")
    a.run("daymark compact --yes")
    output = a.run(guide.take("--from", {"--since 14:05": f"--since {since}", "--until 14:06": f"--until {until}"}))
    (advised,) = re.findall(r"daymark undo .*--apply.*", output)
    a.run(advised)
    assert value(a, "jobs/0") == "waiting"
    for words in ["--namespace", "mv ", "--apply", "mv ", "--check"]:
        guide.skip(words, "harness/nodes restores the Namespace")
