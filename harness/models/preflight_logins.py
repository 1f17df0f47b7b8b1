"""Tests the preflight's list of calls that Daymark authorizes more strictly than etcd, and exits with 1 if it is wrong.

Four callers make each call of etcd's API against a member of etcd 3.4 to 3.7 with authentication. Daymark then takes the member
over, and they make the same calls again. The test demands:

- If etcd has allowed a call that Daymark refuses, the preflight has printed the sentence that covers this call and caller.
- Each sentence is true of some version, and the preflight prints no others.
- The section "Authorization" of docs/reference/migration.md has the same sentences."""
import argparse
import contextlib
import dataclasses
import json
import os
import random
import re
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from harness import ROOT
from harness.fixtures.gateway import Failed, encoded, prefix
from harness.fixtures.members import clean_up_at_sigterm, default_daymark, run
from harness.models.take_over_clients import Client
from harness.models.take_over_cluster import QUICK_ELECTIONS, VERSIONS, Cluster

INTRODUCTION = "Daymark authorizes as etcd 3.7 does. "
REFUSAL = re.compile("permission denied|user name is empty|invalid auth token")
# The guest may read and write the keys below `own/`, and only write those below `inbox/`. The stranger has no role.
ANONYMOUS, EXPIRED, STRANGER, GUEST = CALLERS = ("no login", "expired token", "stranger", "guest")
WITHOUT_LOGIN = (ANONYMOUS, EXPIRED)
OWN, INBOX, FOREIGN = ({"key": encoded(f"{folder}/key")} for folder in ("own", "inbox", "foreign"))
# Before each call, root grants these leases. Only the last two have a key.
BARE_LEASE, OWN_LEASE, FOREIGN_LEASE = 1, 2, 3


@dataclasses.dataclass(frozen=True)
class Sentence:
    text: str
    callers: Sequence[str]


LEASES = Sentence("All lease calls need a valid login, so a client that renews with its old simple token loses the lease.", WITHOUT_LOGIN)
CLUSTER = Sentence("Listing members or alarms, and asking for a member's status, need a login.", WITHOUT_LOGIN)
ROOT_ONLY = Sentence("Compacting, raising or disarming alarms, moving the leader and downgrading need the role root.", CALLERS)
KEYS = Sentence("Nested transactions, previous values, open-ended watches and the keys of leases are checked against the user's permissions.",
                CALLERS)
SENTENCES = (LEASES, CLUSTER, ROOT_ONLY, KEYS)


@dataclasses.dataclass(frozen=True)
class Call:
    path: str
    request: Mapping[str, object] = dataclasses.field(default_factory=dict)
    # Those that may excuse a new refusal.
    sentences: Sequence[Sentence] = ()


def txn(operation: str, request: object) -> dict[str, object]:
    return {"success": [{f"request_{operation}": request}]}


def key_calls() -> list[Call]:
    """Leaves out a transaction of empty transactions, which docs/reference/compatibility.md names as a difference from etcd 3.7."""
    calls = [Call("kv/txn"), Call("kv/compaction", {"revision": 1}, [ROOT_ONLY])]
    for key in (OWN, INBOX, FOREIGN):
        calls += [Call("watch", {"create_request": key}), Call("kv/txn", {"compare": [key]})]
        requests: list[tuple[str, dict[str, object]]] = [("range", {}), ("put", {}), ("put", {"prev_kv": True}), ("delete_range", {}),
                                                         ("delete_range", {"prev_kv": True})]
        requests += [("put", {"lease": lease}) for lease in (BARE_LEASE, FOREIGN_LEASE)]
        for operation, options in requests:
            request = key | options
            calls += [Call(f"kv/{operation.replace('_', '')}", request, [KEYS] * bool(options)),
                      Call("kv/txn", txn(operation, request), [KEYS] * bool(options)), Call("kv/txn", txn("txn", txn(operation, request)), [KEYS])]
    for range_end in ("\0", "p"):
        request = OWN | {"range_end": encoded(range_end)}
        calls += [Call("kv/range", request), Call("kv/deleterange", request), Call("watch", {"create_request": request}, [KEYS] * (range_end == "\0"))]
    return calls


def lease_calls() -> list[Call]:
    calls = [Call("lease/grant", {"TTL": 600}, [LEASES]), Call("lease/leases", {}, [LEASES, KEYS])]
    for lease in (BARE_LEASE, OWN_LEASE, FOREIGN_LEASE):
        sentences = [LEASES] + [KEYS] * (lease != BARE_LEASE)
        calls += [Call(f"lease/{name}", {"ID": lease}, sentences) for name in ("keepalive", "revoke", "timetolive")]
        calls.append(Call("lease/timetolive", {"ID": lease, "keys": True}, sentences))
    for name in ("own/name", "foreign/name"):
        request = {"name": encoded(name), "lease": BARE_LEASE}
        leader = {"leader": request | {"key": encoded(f"{name}/{BARE_LEASE}"), "rev": 1}}
        calls += [Call("lock/lock", request), Call("lock/unlock", {"key": encoded(f"{name}/{BARE_LEASE}")}), Call("election/campaign", request),
                  Call("election/leader", {"name": encoded(name)}), Call("election/proclaim", leader), Call("election/resign", leader)]
    return calls


def administration_calls() -> list[Call]:
    """Those that change something come last, or name a member or a user that does not exist."""
    alarm = {"memberID": 7, "alarm": "NOSPACE"}
    calls = [Call(path, {}, [CLUSTER]) for path in ("cluster/member/list", "maintenance/status", "maintenance/alarm")]
    calls += [Call("maintenance/alarm", alarm | {"action": action}, [ROOT_ONLY]) for action in ("ACTIVATE", "DEACTIVATE")]
    calls += [Call(f"maintenance/{name}") for name in ("defragment", "hash", "hashkv", "snapshot")]
    calls += [Call("maintenance/transfer-leadership", {"targetID": 7}, [ROOT_ONLY]),
              Call("maintenance/downgrade", {"action": "VALIDATE", "version": "3.3"}, [ROOT_ONLY])]
    calls += [Call("cluster/member/add", {"peerURLs": ["http://127.0.0.1:1"], "isLearner": True}),
              Call("cluster/member/update", {"ID": 7, "peerURLs": ["http://127.0.0.1:2"]})]
    calls += [Call(f"cluster/member/{name}", {"ID": 7}) for name in ("remove", "promote")]
    calls += [Call(f"auth/{name}") for name in ("status", "enable", "user/list", "role/list")]
    calls += [Call("auth/authenticate", {"name": GUEST, "password": GUEST})]
    calls += [Call("auth/user/get", {"name": name}) for name in (GUEST, "root")] + [Call("auth/role/get", {"role": name}) for name in (GUEST, "root")]
    names = {"name": "nobody", "user": "nobody", "role": "nobody"}
    for path, fields in {"user/add": ["name"], "user/changepw": ["name"], "user/grant": ["user", "role"], "user/revoke": ["name", "role"],
                         "user/delete": ["name"], "role/add": ["name"], "role/revoke": ["role"], "role/delete": ["role"]}.items():
        password = {"password": "nobody"} if path in ("user/add", "user/changepw") else {}
        calls.append(Call(f"auth/{path}", {**{field: names[field] for field in fields}, **password}))
    return [*calls, Call("auth/role/grant", {"name": "nobody", "perm": OWN}), Call("auth/disable")]


CALLS = key_calls() + lease_calls() + administration_calls()


class Round(Cluster):
    def __init__(self, program: str, root: str, version: str) -> None:
        super().__init__(program, root, random.Random(0), version, 1, {}, [*QUICK_ELECTIONS, "--auth-token-ttl=3600"])
        self.member = self.members[0]
        self.differences: dict[Sentence | None, list[str]] = {}
        self.printed = ""

    def play(self) -> None:
        self.enable_users()
        before = self.outcomes()
        report = json.loads(run([self.program, "check", "-w", "json", f"--from-etcd={self.member.running().pid}"]))
        self.printed = "".join(check["text"] for check in report["checks"] if check["text"].startswith(INTRODUCTION))
        self.member.stop()
        self.variants.append("users")
        self.start_all(self.daymark)
        after = self.outcomes()
        for (number, caller), is_allowed in before.items():
            if is_allowed and not after[number, caller]:
                call = CALLS[number]
                sentence = next((it for it in call.sentences if caller in it.callers and it.text in self.printed), None)
                self.differences.setdefault(sentence, []).append(f"{caller}: {call.path} {json.dumps(call.request)}")

    def enable_users(self) -> None:
        call = Client(self.member, "", 60).call
        for name in ("root", GUEST, STRANGER):
            call("auth/user/add", name=name, password=name)
        for name in ("root", GUEST):
            call("auth/role/add", name=name)
            call("auth/user/grant", user=name, role=name)
        for folder, kind in (("own/", "READWRITE"), ("inbox/", "WRITE")):
            call("auth/role/grant", name=GUEST, perm={"permType": kind, **prefix(folder)})
        call("auth/enable")

    def outcomes(self) -> dict[tuple[int, str], bool]:
        """Whether each call, by its number, is allowed for each caller."""
        root = Client(self.member, "root", 60)
        tokens = {name: root.call("auth/authenticate", name=name, password=name)["token"] for name in (STRANGER, GUEST)}
        tokens |= {ANONYMOUS: "", EXPIRED: "expired.1"}
        outcomes = {}
        has_changed = True
        for number, call in enumerate(CALLS):
            for caller in CALLERS:
                if has_changed:
                    self.reset(root.call)
                has_changed = outcomes[number, caller] = self.is_allowed(call, tokens[caller])
        return outcomes

    @staticmethod
    def reset(call: Callable[..., dict[str, Any]]) -> None:
        call("maintenance/alarm", action="DEACTIVATE", memberID=7, alarm="NOSPACE")
        for lease in call("lease/leases").get("leases", []):
            call("lease/revoke", ID=lease["ID"])
        for lease in (BARE_LEASE, OWN_LEASE, FOREIGN_LEASE):
            call("lease/grant", ID=lease, TTL=3600)
        puts = [{"key": encoded(f"{folder}/leased"), "lease": lease} for folder, lease in (("own", OWN_LEASE), ("foreign", FOREIGN_LEASE))]
        call("kv/txn", success=[{"request_put": put} for put in (*puts, OWN, INBOX, FOREIGN)])

    def is_allowed(self, call: Call, token: str) -> bool:
        """A call that fails for another reason than its caller is allowed, unless this version does not have it."""
        client = Client(self.member, "", 60)
        client.token = token
        try:
            answer = json.dumps(client.call(call.path, **call.request))
        except Failed as error:
            if not isinstance(error.__cause__, Failed):
                raise
            answer = str(error)
        return not REFUSAL.search(answer) and "Not Found" not in answer


def documented() -> list[str]:
    with open(f"{ROOT}/docs/reference/migration.md") as file:
        section = file.read().split("### Authorization\n")[1].split("\n#")[0]
    return [" ".join(item.replace("`", "").split()) for item in re.findall(r"^- (.*(?:\n  .*)*)", section, re.MULTILINE)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--program", type=os.path.abspath, default=default_daymark())
    parser.add_argument("--verbose", action="store_true", help="also name each difference that the preflight has predicted")
    options = parser.parse_args()
    clean_up_at_sigterm()
    texts = [sentence.text for sentence in SENTENCES]
    faults = [] if documented() == texts else [f"The reference has another list: {documented()}"]
    unneeded = set(SENTENCES)
    for version in VERSIONS:
        with tempfile.TemporaryDirectory(prefix="preflight-logins-") as root, contextlib.ExitStack() as stack:
            played = Round(options.program, root, version)
            stack.callback(played.kill_all)
            played.found()
            played.play()
        if played.printed not in ("", INTRODUCTION + " ".join(texts)):
            faults.append(f"For etcd {version}, the preflight prints another list: {played.printed}")
        faults += [f"The preflight of etcd {version} does not predict the refusal of {it}" for it in played.differences.pop(None, [])]
        unneeded -= played.differences.keys()
        predicted = [it for differences in played.differences.values() for it in differences]
        print(f"etcd {version}: of {len(CALLS) * len(CALLERS)} calls, Daymark refuses {len(predicted)} more as predicted.",
              *predicted * options.verbose, sep="\n  ", flush=True)
    faults += [f"No version allows more than this: {sentence.text}" for sentence in unneeded]
    if faults:
        sys.exit("\n".join(faults))


if __name__ == "__main__":
    main()
