"""Generates runs of `daymark undo` beside writers, and exits with 1 if one differs from a model.

A round writes a random past below a prefix of its own: puts, deletes of keys and ranges, transactions, leases that end. It then
takes back one revision, several, or all since one; with and without --force; outside the tenants or in one; from history or,
after a compaction, from a backup. Some commands are killed and repeated, and some are taken back in turn. All the while, one
writer changes keys within the prefix, and another one those beside it. The model demands:

- Without --apply, nothing is written, and the command names the keys that it would write and leave.
- A key that a chosen revision has changed is afterwards as it was before that, unless its lease has ended, or somebody else has
  changed it since and there is no --force. Every other key stays as it is.
- Without --force, no write of the concurrent writer is lost.
- The command that the output names for it takes the undo back.

With --large, it instead times the undo of one delete of that many keys, beside a client none of whose calls may fail."""
import argparse
import contextlib
import json
import os
import random
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

from harness.fixtures.gateway import Failed, call, decoded, encoded, prefix
from harness.fixtures.members import Cluster, Server, clean_up_at_sigterm, default_daymark, run

TENANT = "blue"
# The value and the lease of each key.
State = dict[str, tuple[str, str]]
WRITTEN = ("restore", "revert", "delete")


@contextlib.contextmanager
def repeated(step: Callable[[], object]) -> Iterator[None]:
    """Calls `step` again and again, in a thread. Its failure is raised at the end."""
    stop, failures = threading.Event(), list[Failed]()
    def work() -> None:
        while not stop.wait(0.002):
            try:
                step()
            except Failed as error:
                failures.append(error)
    thread = threading.Thread(target=work)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
    assert not failures, f"{len(failures)} calls beside the undo have failed: {failures[0]}"


class Round:
    def __init__(self, cluster: Cluster, backups: str, seed: int) -> None:
        self.cluster, self.backups, self.choose, self.prefix = cluster, backups, random.Random(seed), f"{seed}/"
        self.tenant = self.choose.choice(["", "", TENANT])
        self.keys = [f"{self.prefix}{number:03}" for number in range(self.choose.choice([3, 12, 12, 500]))]
        self.state: State = {}
        # Each revision that has changed the prefix, with the state before it and the keys that it has changed.
        self.past: list[tuple[int, State, set[str]]] = []
        self.ended: set[str] = set()

    def call(self, path: str, request: dict[str, object]) -> dict[str, Any]:
        return call(random.choice(self.cluster.members), path, request, self.tenant)

    def read(self) -> State:
        pairs = self.call("kv/range", prefix(self.prefix)).get("kvs", [])
        return {decoded(it["key"]): (decoded(it.get("value", "")), it.get("lease", "0")) for it in pairs}

    def write(self, puts: State, deletes: list[str], path: str = "kv/txn", request: dict[str, object] | None = None) -> None:
        """Makes one revision, by a transaction or by `request`."""
        ops = [{"request_put": {"key": encoded(key), "value": encoded(value), "lease": lease}} for key, (value, lease) in puts.items()]
        ops += [{"request_delete_range": {"key": encoded(key)}} for key in deletes]
        revision = int(self.call(path, request or {"success": ops})["header"]["revision"])
        if changed := set(puts) | set(deletes) & set(self.state):
            self.past.append((revision, self.state, changed))
            self.state = {key: content for key, content in self.state.items() if key not in deletes} | puts

    def live(self) -> None:
        choose = self.choose
        leases = ["0", "0", "0", *(self.call("lease/grant", {"TTL": 600})["ID"] for _ in range(choose.randrange(3)))]
        for start in range(0, len(self.keys), 100):
            self.write(dict.fromkeys(self.keys[start:start + 100], ("first", "0")), [])
        for _ in range(choose.randrange(2, 10)):
            some, kind = choose.sample(self.keys, choose.randint(1, min(len(self.keys), 100))), choose.random()
            if kind < 0.2:
                self.write({}, list(self.state), "kv/deleterange", prefix(self.prefix))
            elif kind < 0.3 and leases[-1] != "0":
                self.ended.add(lease := leases.pop())
                self.write({}, [key for key, (_, of) in self.state.items() if of == lease], "lease/revoke", {"ID": lease})
            else:
                deleted = choose.randint(0, len(some))
                self.write({key: (choose.choice(["", "one", "two", "first"]), choose.choice(leases)) for key in some[deleted:]},
                           some[:deleted])

    def expect(self, chosen: set[int], is_forced: bool) -> tuple[State, set[str]]:
        """The state after the undo, and the keys that it leaves because of later changes."""
        state, left = dict(self.state), set()
        for key in self.keys:
            changes = [(revision, before.get(key)) for revision, before, changed in self.past if key in changed]
            first, content = next(((revision, content) for revision, content in changes if revision in chosen), (0, None))
            if not first or content == state.get(key) or (content and content[1] in self.ended):
                continue
            if not is_forced and any(revision > first and revision not in chosen for revision, _ in changes):
                left.add(key)
            elif content:
                state[key] = content
            else:
                del state[key]
        return state, left

    def undo(self, *flags: str, kill_after: float | None = None) -> dict[str, Any]:
        command = [self.cluster.members[0].binary, "undo", self.prefix, "--prefix", *flags, "-w", "json",
                   f"--endpoints={self.cluster.endpoints}", *[f"--tenant={self.tenant}"] * bool(self.tenant)]
        try:
            done = subprocess.run(command, capture_output=True, text=True, timeout=kill_after or 120, check=False)
        except subprocess.TimeoutExpired:
            assert kill_after, f"{command} hangs"
            return {}
        assert done.stdout, f"{command}: {done.stderr}"
        report = json.loads(done.stdout)
        is_useful = any(report[kind] for kind in WRITTEN) or bool(report["same"])
        is_complete = is_useful and not report["changed_later"] + report["lost_lease"]
        assert done.returncode == int("--apply" in flags and not is_complete), f"{command}: {done.stderr}"
        return report

    def play(self) -> list[str]:
        """Returns the names of the variants that this round has had."""
        self.live()
        choose, revisions = self.choose, [revision for revision, _, _ in self.past]
        first, is_forced, kind = choose.choice(revisions), choose.random() < 0.3, choose.random()
        if kind < 0.3:
            chosen, flags = {revision for revision in revisions if revision >= first}, [f"--since-revision={first}"]
        else:
            chosen = {first} if kind < 0.7 else set(choose.sample(revisions, choose.randint(1, len(revisions))))
            flags = ["--revision=" + ",".join(map(str, chosen))]
        flags += ["--force"] * is_forced
        variants = ["forced"] * is_forced + ["in a tenant"] * bool(self.tenant)
        if choose.random() < 0.05:
            self.cluster.daymark("backup", "run", "--once", "--to", self.backups)
            self.call("kv/compaction", {"revision": choose.choice([it for it in revisions if it >= min(chosen)])})
            flags.append(f"--from={self.backups}")
            variants.append("from a backup")
        (expected, left), before = self.expect(chosen, is_forced), self.state
        plan = self.undo(*flags)
        differing = {key for key in self.keys if expected.get(key) != before.get(key)}
        assert {decoded(key) for kind in WRITTEN for key in plan[kind]} == differing, f"{flags}: the plan is {plan}"
        assert set(map(decoded, plan["changed_later"])) == left, f"{flags}: the plan is {plan}"
        assert self.read() == before, f"{flags} has written without --apply"
        # The plan names the revisions, so that those of the writer are not among them.
        flags[0] = f"--revision={plan['revisions']}"
        theirs: State = {}
        def interfere() -> None:
            key, value = random.choice(self.keys[:len(self.keys) // 3]), f"theirs {random.random()}"
            self.call("kv/put", {"key": encoded(key), "value": encoded(value)})
            theirs[key] = (value, "0")
        is_disturbed, is_killed = choose.random() < 0.5, choose.random() < 0.3
        with repeated(interfere) if is_disturbed else contextlib.nullcontext():
            while is_killed and not self.undo(*flags, "--apply", kill_after=random.uniform(0.01, 0.25 if len(self.keys) > 99 else 0.06)):
                variants.append("kills")
                if random.random() < 0.3:
                    break
            report = self.undo(*flags, "--apply")
        state = self.read()
        for key in self.keys:
            allowed = [theirs[key], *[expected.get(key)] * is_forced] if key in theirs else [expected.get(key)]
            assert state.get(key) in allowed, f"{flags}: {key} is {state.get(key)}, and not in {allowed}"
        if report["written"] and not is_killed and not is_disturbed:
            assert not self.undo(*flags, "--apply")["written"], f"{flags}: a repetition writes again"
            self.undo(f"--revision={report['written']}", "--apply")
            assert self.read() == before, f"{flags}: the undo of {report['written']} has not taken it back"
            variants.append("taken back")
        return variants + ["beside a writer of the same keys"] * is_disturbed


def time_large(cluster: Cluster, keys: int) -> None:
    member = cluster.members[0]
    for start in range(0, keys, 100):
        puts = [{"key": encoded(f"large/{number}"), "value": encoded(os.urandom(500))} for number in range(start, min(keys, start + 100))]
        call(member, "kv/txn", {"success": [{"request_put": put} for put in puts]})
    revision, waits = call(member, "kv/deleterange", prefix("large/"))["header"]["revision"], list[float]()
    def other_client() -> None:
        begun = time.monotonic()
        call(random.choice(cluster.members), "kv/put", {"key": encoded("beside")})
        call(random.choice(cluster.members), "kv/range", {"key": encoded("beside")})
        waits.append(time.monotonic() - begun)
    with repeated(other_client):
        begun = time.monotonic()
        cluster.daymark("undo", "large/", "--prefix", "--revision", revision, "--apply")
        took = time.monotonic() - begun
    assert call(member, "kv/range", {**prefix("large/"), "count_only": True})["count"] == str(keys)
    print(f"{keys} keys are back after {took:.1f} s. Of {len(waits)} puts with a read beside it, none failed; "
          f"the slowest took {max(waits) * 1000:.0f} ms")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--program", type=os.path.abspath, default=default_daymark())
    parser.add_argument("--rounds", type=int, default=50, help="default: %(default)s")
    parser.add_argument("--seed", type=int, default=1, help="of the first round; the others count up. Default: %(default)s")
    parser.add_argument("--large", type=int, metavar="KEYS")
    options = parser.parse_args()
    for name in [name for name in os.environ if name.startswith(("ETCD", "DAYMARK_TENANT"))]:
        del os.environ[name]
    clean_up_at_sigterm()
    with tempfile.TemporaryDirectory(prefix="undos-") as directory, contextlib.ExitStack() as cleanup:
        cluster = Cluster([Server("daymark", options.program, directory, name) for name in "abc"], cleanup)
        if options.large:
            time_large(cluster, options.large)
            return 0
        cluster.daymark("tenant", "create", TENANT, "--open", "--allow-unprotected")
        run([options.program, "backup", "run", "--once", "--to", f"{directory}/backups", "--endpoints", cluster.endpoints])
        counts: dict[str, int] = {}
        with repeated(lambda: call(cluster.members[0], "kv/put", {"key": encoded("beside")}, random.choice(["", TENANT]))):
            for seed in range(options.seed, options.seed + options.rounds):
                try:
                    variants = Round(cluster, f"{directory}/backups", seed).play()
                except BaseException:
                    print(f"The round with the seed {seed} has failed.")
                    raise
                counts |= {variant: counts.get(variant, 0) + variants.count(variant) for variant in variants}
    print(f"{options.rounds} undos agree with the model:", ", ".join(f"{name} {count}" for name, count in sorted(counts.items())))
    return 0


if __name__ == "__main__":
    sys.exit(main())
