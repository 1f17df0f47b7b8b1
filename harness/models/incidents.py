"""Stages faults and pairs of faults, follows the advice of `daymark status`, and exits with 1 if status misleads.

A member is down, frozen, cut off, full, damaged, has a hung disk or an expired certificate. A store, outside the tenants or a
tenant, is at its quota, flooded, or has lost a bookmark. Status has to obey these rules:

- It never finds no problem while there is a fault, or while calls fail.
- Its first finding is what stops the store, if anything does, and otherwise one of the faults.
- Its advice helps: the commands of the first finding are run as printed, and its actions are played as it words them, until
  it finds nothing. Then all calls work.
- Its advice does no harm: a store that served still serves, and keys and healthy bookmarks stay.

With --healthy, there is no fault, only the load of a control plane, and status must find nothing.

Needs openssl, a C compiler, and the right to mount in a namespace."""
import argparse
import concurrent.futures
import contextlib
import itertools
import json
import os
import random
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from typing import NamedTuple

from harness.fixtures.gateway import call, prefix
from harness.fixtures.members import Cluster, Server, clean_up_at_sigterm, default_daymark, run
from harness.models.incident_stage import FLOODED, NAMES, TENANT, Member, Stage

# The findings that name each fault.
OF_MEMBERS = {
    "down": {"member-down"}, "frozen": {"member-silent"}, "cut-off": {"cut-off"}, "full": {"disk-full"}, "hung": {"log-hangs"},
    "expired": {"certificate-expired"}, "damaged": {"corrupt"},
}
OF_STORES = {"quota": {"quota-reached", "tenant-quota-reached"}, "flood": {"overload"}, "bookmark": {"bookmark-lost"}}
# A fault that needs a commit is caused before those that may prevent one.
ORDER = ["bookmark", "quota", "damaged", "flood", "expired", "full", "hung", "cut-off", "frozen", "down"]
# An operator looks a few seconds after a change. By then a leader is elected, and failed calls are forgotten.
SETTLE_SECONDS = 4
FORGET_SECONDS = 6
STEPS_MAX = 8


class Incident(NamedTuple):
    """Each fault has its place: a member, the tenant, or nothing for the store outside. Status looks into `tenant`."""
    faults: tuple[tuple[str, str], ...]
    tenant: str

    def __str__(self) -> str:
        return "+".join(f"{fault}@{place or 'outside'}" for fault, place in self.faults) + f"/{self.tenant or 'outside'}"

    @staticmethod
    def parse(text: str) -> Incident:
        faults, _, tenant = text.replace("outside", "").partition("/")
        return Incident(tuple((fault.partition("@")[0], fault.partition("@")[2]) for fault in faults.split("+")), tenant)


class Misled(Exception):
    """A rule is broken."""


def generate(count: int, seed: int) -> list[Incident]:
    """All single faults, and then pairs in a random order."""
    choose, stores = random.Random(seed), [(fault, place) for fault in OF_STORES for place in ("", TENANT)]
    singles = [[(fault, choose.choice(NAMES))] for fault in OF_MEMBERS] + [[fault] for fault in stores]
    pairs = [list(zip(faults, choose.sample(NAMES, 2), strict=True))
             for faults in itertools.combinations_with_replacement(OF_MEMBERS, 2) if faults != ("damaged", "damaged")]
    # The flood goes to the first member.
    pairs += [[(fault, choose.choice(NAMES[1:])), other] for fault in OF_MEMBERS for other in stores]
    pairs += [[one, other] for one, other in itertools.combinations(stores, 2) if (one[0], other[0]) != ("flood", "flood")]
    choose.shuffle(pairs)
    def view(faults: list[tuple[str, str]]) -> str:
        is_outside = any(place == "" or fault == "damaged" for fault, place in faults)
        return "" if is_outside else choose.choice(["", TENANT])
    return [Incident(tuple(faults), view(faults)) for faults in (singles + pairs)[:count]]


def first_kinds(incident: Incident, serves: bool) -> set[str]:
    """The findings that may come first."""
    faults = [fault for fault, _ in incident.faults]
    unable = [fault for fault in faults if fault in OF_MEMBERS and fault != "damaged"]
    if len(unable) > 1:
        if "full" in unable and serves:
            return {"quorum-endangered", *OF_MEMBERS[unable[0]], *OF_MEMBERS[unable[1]]}
        if unable == ["full", "full"]:
            return {"quorum-lost", "quorum-endangered", "disk-full"}
        return {"quorum-lost", "no-leader"} | ({"certificate-expired"} if "expired" in unable else set())
    if "damaged" in faults:
        return {"corrupt"}
    if ("quota", incident.tenant) in incident.faults:
        return OF_STORES["quota"]
    return set().union(*({**OF_MEMBERS, **OF_STORES}[fault] for fault in faults))


class Operator:
    """Reads status, and does what it says. It knows nothing of the faults."""

    def __init__(self, stage: Stage, tenant: str, log: list[str]) -> None:
        self.stage, self.tenant, self.log = stage, tenant, log

    def findings(self) -> list[dict[str, str]]:
        done = self.stage.daymark("status", "-w", "json", "--command-timeout=3s", *[f"--tenant={self.tenant}"] * bool(self.tenant))
        # Other clusters share the machine, so calls may really be slow.
        lingering = ("calls-slow", "disk-slow", "frequent-elections", "slow-leader", "slow-link", "member-pauses")
        findings = [it for it in json.loads(done.stdout)["findings"] if it["kind"] not in lingering]
        self.log += [f"  {it['kind']}: {it['summary']} {it['cause']} => {it['remedy']}" for it in findings] or ["  no findings"]
        return findings

    def named(self, text: str) -> list[Member]:
        return [member for member in self.stage.members if member.name in re.findall(r"\w+", text)]

    def follow(self, finding: dict[str, str], *later: dict[str, str]) -> bool:
        """Returns whether the advice has changed anything. How to bring back a member is in the `later` finding about it."""
        remedy, stage = finding["remedy"], self.stage
        if first := re.match(r"Unless the damaged member is among them, first bring back (.*?)\. ", remedy):
            own = [it for it in later if set(self.named(it["summary"])) & set(self.named(first[1]))]
            return bool(own) and self.follow(own[0])
        if disarm := re.search(r"`daymark (alarm disarm[^`]*)`\. Then run `daymark member remove", remedy):
            return self.replace_damaged(disarm[1])
        if "Stop that client" in remedy:
            return FLOODED in finding["cause"] and stage.stop_flood()
        actions: list[tuple[str, Callable[[Member], bool]]] = [
            (r"[Dd]elete other files on the volume of (\w+)", lambda member: remove(member.on_volume("other.log"))),
            (r"[Rr]epair the disk of (\w+)", lambda member: remove(member.hung_file)),
            (r"Put a new certificate .* on (\w+)", self.renew),
            (r"[Bb]ring back (?:at least \d of )?([\w, ]+)", self.bring_back),
            (r"Check network, firewall and peer certificates between (\w+)", self.repair_network),
        ]
        done = [act(member) for pattern, act in actions for names in re.findall(pattern, remedy) for member in self.named(names)]
        if "start the member" in remedy or "Restart the member if it is frozen" in remedy:
            done += [self.bring_back(member) for member in self.named(finding["summary"][:2])]
        if "check network, firewall" in remedy:
            done += [self.repair_network(member) for member in stage.members]
        # What follows "If that" is for the case that the rest has not helped. The consumer is gone for good.
        for command in re.findall(r"`daymark ([^`]*)`", re.split(r"If that|If the data|Only if", remedy)[0]):
            ended = stage.daymark(*shlex.split(command))
            self.log.append(f"  $ daymark {command}: {ended.returncode} {ended.stderr.strip()}")
            done.append(ended.returncode == 0 and not command.startswith("top"))
        return any(done)

    def renew(self, member: Member) -> bool:
        member.issue(days=90)
        return True

    def repair_network(self, member: Member) -> bool:
        was_cut_off, member.is_cut_off = member.is_cut_off, False
        if was_cut_off:
            self.stage.break_links(member)
        return was_cut_off

    def bring_back(self, member: Member) -> bool:
        """Starts it, restarts it if it is frozen, and repairs what keeps it from working."""
        if member.process:
            with open(f"/proc/{member.process.pid}/status") as status:
                if "State:\tT" not in status.read():
                    return self.repair_network(member)
        member.kill()
        member.spawn(self.stage.members)
        return True

    def replace_damaged(self, disarm: str) -> bool:
        stage = self.stage
        [alarm] = [it for it in json.loads(stage.must("alarm", "list", "-w", "json"))["alarms"] if it["alarm"] == "CORRUPT"]
        [member] = self.named(alarm["member"])
        member.stop()
        # A cluster refuses a change of its members until all others have answered for a while.
        for words in (shlex.split(disarm), ["member", "remove", member.name],
                      ["member", "add", member.name, f"--peer-urls={member.advertised_peer_url()}"]):
            if (ended := stage.daymark(*words)).returncode:
                raise Misled(f"the advised `daymark {' '.join(words)}` fails: {ended.stderr}")
        shutil.rmtree(member.on_volume("data"))
        member.flags.append("--initial-cluster-state=existing")
        member.spawn(stage.members)
        member.wait()
        return True


def remove(path: str) -> bool:
    exists = os.path.exists(path)
    if exists:
        os.remove(path)
    return exists


def play(stage: Stage, incident: Incident, log: list[str]) -> None:
    for fault, place in sorted(incident.faults, key=lambda it: ORDER.index(it[0])):
        if fault in OF_STORES:
            stage.cause_in_store(fault, place)
        else:
            stage.cause_on_member(fault, stage.members[NAMES.index(place)])
    faults = [fault for fault, _ in incident.faults]
    if "full" in faults and all(fault in OF_MEMBERS for fault in faults) and "damaged" not in faults:
        stage.use_up_log()
    time.sleep(SETTLE_SECONDS)
    operator = Operator(stage, incident.tenant, log)
    def serves() -> bool:
        return any(stage.serves(member, incident.tenant) for member in stage.members)
    served = serves()
    findings = operator.findings()
    if not findings:
        raise Misled("status finds no problem")
    if findings[0]["kind"] not in (expected := first_kinds(incident, served)):
        raise Misled(f"the first finding is {findings[0]['kind']}, and none of {sorted(expected)}")
    if "firewall" in findings[0]["remedy"] and not {"cut-off", "expired"} & set(faults):
        raise Misled("status blames the network")
    for _ in range(STEPS_MAX):
        if not findings:
            break
        first, has_acted = findings[0], operator.follow(*findings)
        time.sleep(FORGET_SECONDS if not has_acted or len(findings) == 1 else SETTLE_SECONDS)
        findings = operator.findings()
        if not has_acted and findings and (findings[0]["kind"], findings[0]["remedy"]) == (first["kind"], first["remedy"]):
            raise Misled(f"the advice for {first['kind']} does not help")
        if served and not serves():
            raise Misled(f"the advice for {first['kind']} has stopped the store")
    else:
        raise Misled("the advice does not come to an end")
    if failing := [member.name for member in stage.members if not stage.serves(member, incident.tenant)]:
        raise Misled(f"status finds no problem, but calls through {failing} fail")
    for tenant in ("", TENANT):
        if call(stage.members[0], "kv/range", {**prefix(FLOODED), "count_only": True}, tenant).get("count") != "1000":
            raise Misled("keys are gone")
        if ("bookmark", tenant) not in incident.faults and not call(stage.members[0], "bookmark/list", {}, tenant).get("bookmarks"):
            raise Misled("a healthy bookmark is gone")


def attempt(options: argparse.Namespace, library: str, incident: Incident) -> bool:
    """Plays one incident on a new cluster, prints how it has ended, and returns whether status was right."""
    begun, log, verdict = time.monotonic(), list[str](), "ok"
    with tempfile.TemporaryDirectory(prefix="incident-") as directory, contextlib.ExitStack() as cleanup:
        try:
            play(Stage(options.program, library, directory, cleanup), incident, log)
        except Misled as error:
            verdict = f"MISLED: {error}"
        except (Exception, SystemExit) as error:  # noqa: BLE001 -- the other incidents go on
            verdict = f"BROKEN OFF: {error!r}"
    lines = [f"{incident}: {verdict} ({time.monotonic() - begun:.0f} s)", *(log if options.verbose or verdict != "ok" else [])]
    print("\n".join([*lines, ""]), end="", flush=True)
    return verdict == "ok"


def count_false_alarms(program: str, seconds: int) -> int:
    """Asks for the status of a healthy cluster every two seconds, and prints each finding."""
    with tempfile.TemporaryDirectory(prefix="healthy-") as directory, contextlib.ExitStack() as cleanup:
        cluster = Cluster([Server("daymark", program, directory, name) for name in NAMES], cleanup)
        load = f"bench updates --objects 2000 --val-size 5000 --watchers 3 --clients 30 --conns 3 --rate 200 --total 0 --duration {seconds}"
        connection, looks, findings = f"--endpoints={cluster.endpoints}", 0, list[str]()
        bench = cleanup.enter_context(subprocess.Popen([program, *load.split(), connection], stdout=subprocess.DEVNULL))
        cleanup.callback(bench.kill)
        while bench.poll() is None:
            status = subprocess.run([program, "status", "-w", "json", connection], capture_output=True, check=False)
            findings += [f"{it['summary']} {it['cause']}" for it in json.loads(status.stdout)["findings"]]
            if (looks := looks + 1) % 100 == 0:
                cluster.daymark("compact")
            time.sleep(2)
        print(*findings, f"{looks} looks at a healthy cluster in {seconds} s, {len(findings)} findings", sep="\n")
        return len(findings) + abs(bench.returncode)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("incident", nargs="*", type=Incident.parse, help="as the output names them. Default: generated ones")
    parser.add_argument("--program", type=os.path.abspath, default=default_daymark())
    parser.add_argument("--count", type=int, default=1000, help="generate at most so many. Default: all")
    parser.add_argument("--sample", type=int, metavar="N", help="play only N of them, which the seed chooses")
    parser.add_argument("--seed", type=int, default=1, help="decides members and order. Default: %(default)s")
    parser.add_argument("--jobs", type=int, default=1, help="incidents at once. A flood runs alone. Default: %(default)s")
    parser.add_argument("--verbose", action="store_true", help="also print the findings of incidents that went well")
    parser.add_argument("--healthy", type=int, metavar="SECONDS")
    options = parser.parse_args()
    for name in [name for name in os.environ if name.startswith(("ETCD", "DAYMARK_TENANT"))]:
        del os.environ[name]
    clean_up_at_sigterm()
    if options.healthy:
        return int(count_false_alarms(options.program, options.healthy) > 0)
    incidents, results = options.incident or generate(options.count, options.seed), list[bool]()
    if options.sample:
        incidents = random.Random(options.seed).sample(incidents, min(options.sample, len(incidents)))
    with tempfile.TemporaryDirectory(prefix="incidents-") as directory:
        library = f"{directory}/incident-faults.so"
        run(["cc", "-shared", "-fPIC", "-o", library, os.path.join(os.path.dirname(__file__), "incident-faults.c")])
        for has_flood, jobs in ((False, options.jobs), (True, 1)):
            with concurrent.futures.ThreadPoolExecutor(jobs) as threads:
                chosen = [it for it in incidents if any(fault == "flood" for fault, _ in it.faults) == has_flood]
                results += threads.map(lambda incident: attempt(options, library, incident), chosen)
    print(f"{len(results)} incidents, status was right in {sum(results)}")
    return int(not all(results))


if __name__ == "__main__":
    sys.exit(main())
