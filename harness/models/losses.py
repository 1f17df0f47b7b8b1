"""Generated runs in which an operator touches the bookmark of a consumer. Needs `tests/tools/install.sh consumers`.

Each run has one to three replicas of a consumer in Go, Rust, Python or a shell script, which recover as the guide says. The
operator watches, advances, deletes or recreates the bookmark, its lease ends or its lag is exceeded, or the cluster is restored
or rolled back. Meanwhile the replicas run, are stopped, or have crashed inside a revision.

After each incident, the replicas must settle. Go and Rust must have committed each event once, and the others must have printed
it, unless a loss was reported. Each replica may report a loss only once, and only if an incident has caused one."""
import argparse
import collections
import concurrent.futures
import contextlib
import os
import signal
import subprocess
import sys
import tempfile
import traceback
from pathlib import Path

from harness import ROOT, TOOLS
from harness.fixtures.gateway import decoded, encoded, prefix
from harness.fixtures.members import clean_up_at_sigterm, default_daymark
from harness.fixtures.waiting import polls
from harness.models.consumers import Stage

KINDS = ("go", "rust", "python", "script")
INCIDENTS = ("watch", "advance", "advance_harmlessly", "restart", "delete", "recreate", "end_lease", "exceed_lag", "restore", "roll_back")
STUCK_SECONDS = 90

# Runs its arguments, and recovers after a loss. Exit code 1 is an outage at the start.
SUPERVISOR = """while :; do "$@"; case $? in 3) echo LOST; $DAYMARK bookmark recover ledger >&2 ;; 1) sleep 0.2 ;; *) exit 9 ;; esac; done"""
HANDLER = """while [ -e "$HOLD" ]; do echo HELD; sleep 0.05; done
while read -r kind && read -r key && read -r value; do
    [ "$DAYMARK_WATCH_LISTED" != true ] || kind=LIST
    echo "$kind $key $value"
done"""
SCRIPT = """$DAYMARK bookmark create ledger jobs/ --prefix >&2 &&
exec $DAYMARK bookmark watch ledger --store-position --existing -- sh -c "$HANDLER" """


class Replica:
    def __init__(self, command: list[str], variables: dict[str, str], log: Path, losses_allowed: int) -> None:
        self.log = log
        self.losses_allowed = losses_allowed
        with open(log, "wb") as output, open(log.with_suffix(".err"), "wb") as errors:
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=errors, env=os.environ | variables,
                                            process_group=0)

    def lines(self) -> list[str]:
        return self.log.read_text().splitlines()

    def losses(self) -> int:
        return sum(line.startswith("LOST") for line in self.lines())

    def signal(self, number: signal.Signals) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, number)


class Run(Stage):
    def __init__(self, options: argparse.Namespace, seed: int, root: Path, cleanup: contextlib.ExitStack) -> None:
        super().__init__(options, seed, root, cleanup, "abc" if seed % 5 == 0 else "a")
        self.kind = options.kinds[seed % len(options.kinds)]
        self.size = self.random.randint(1, 3)
        self.hold = root / "hold"
        self.running: list[Replica] = []
        self.replicas: list[Replica] = []
        # The model. An event is a line as the consumers write it, and no two are equal.
        self.keys: dict[str, str] = {}
        self.events: list[str] = []
        # What has happened since the replicas last settled.
        self.first_unsettled = 0
        self.settled_losses = 0
        self.settled_ledger: list[str] = []
        self.may_be_lost = False
        cleanup.callback(self.kill)

    def start(self, size: int, batches: int = 0) -> None:
        endpoints = ",".join(member.address() for member in self.members)
        python = [sys.executable, "-B", f"{ROOT}/consumers/python/consume.py", "ledger", "jobs/", "--endpoints", endpoints]
        command = {"go": [f"{TOOLS}/consumer-go/ledger", endpoints, str(self.hold), str(batches)],
                   "rust": [self.options.consumer, "ledger", endpoints, str(self.hold), str(batches)],
                   "python": ["sh", "-c", SUPERVISOR, "sh", *python],
                   "script": ["sh", "-c", SUPERVISOR, "sh", "sh", "-c", SCRIPT]}[self.kind]
        variables = {"DAYMARK": self.options.daymark, "ETCDCTL_ENDPOINTS": endpoints, "HOLD": str(self.hold), "HANDLER": HANDLER,
                     "PYTHONPATH": f"{TOOLS}/client-python"}
        while len(self.running) < size:
            self.running.append(Replica(command, variables, self.root / f"{len(self.replicas)}.out", self.reports_of_a_loss()))
            self.replicas.append(self.running[-1])

    def kill(self) -> None:
        while self.running:
            replica = self.running.pop()
            replica.signal(signal.SIGKILL)
            replica.process.wait()

    def reports_of_a_loss(self) -> int:
        """In a script, `create` reports a lost bookmark, and `watch` the position that another replica has not deleted yet."""
        return self.may_be_lost * (2 if self.kind == "script" else 1)

    def allow_loss(self) -> None:
        self.may_be_lost = True
        for replica in self.running:
            replica.losses_allowed += self.reports_of_a_loss()

    def put(self, count: int) -> None:
        pairs = {f"jobs/{self.counts['keys'] + number:05}": "" for number in range(count)}
        self.counts["keys"] += count
        small = sorted(key for key in self.keys if "large" not in key)
        pairs |= dict.fromkeys(self.random.sample(small, min(len(small), self.random.randrange(3))), "")
        pairs = dict.fromkeys(pairs, f"v{self.counts['keys']}")
        self.transact([{"request_put": {"key": encoded(key), "value": encoded(value)}} for key, value in pairs.items()])
        self.keys |= pairs
        self.events += [f"PUT {key} {value}" for key, value in pairs.items()]

    def delete_jobs(self, start: str) -> None:
        self.transact([{"request_delete_range": prefix(start)}])
        for key in sorted(key for key in self.keys if key.startswith(start)):
            del self.keys[key]
            self.events.append(f"DELETE {key} ")

    def write(self) -> None:
        self.put(self.random.choice([1, 2, 40]))
        if self.random.random() < 0.5:
            self.delete_jobs(self.random.choice(sorted(self.keys))[:-1])
        if self.random.random() < 0.2:
            self.put_and_delete()

    def put_and_delete(self) -> None:
        """Both in one revision, which nested transactions allow."""
        key = f"jobs/brief-{len(self.events)}-{self.counts['keys']}"
        steps = [{"request_put": {"key": encoded(key), "value": encoded("v")}}, {"request_delete_range": {"key": encoded(key)}}]
        self.transact([{"request_txn": {"success": [step]}} for step in steps])
        self.events += [f"PUT {key} v", f"DELETE {key} "]

    def ledger(self) -> list[str]:
        if self.kind in ("python", "script"):
            return [line for replica in self.replicas for line in replica.lines()]
        pairs = self.call("kv/range", {"key": encoded("ledger")}).get("kvs", [{}])
        return decoded(pairs[0].get("value", "")).splitlines()

    def losses(self) -> int:
        for replica in self.replicas:
            assert replica.losses() <= replica.losses_allowed, f"too many losses: {replica.losses()} in {replica.log.name}"
        return sum(replica.losses() for replica in self.replicas)

    def settle(self) -> None:
        """Waits until the replicas have handled two more events, one after the other, and checks what they have done."""
        self.start(self.size)
        for replica in self.running:
            replica.signal(signal.SIGCONT)
        for _ in range(2):
            self.put(1)
            last = self.events[-1].partition(" ")[2]
            for _ in polls(STUCK_SECONDS, pause=0.05):
                self.losses()
                assert all(replica.process.poll() is None for replica in self.running), "a replica has exited"
                if {f"PUT {last}", f"LIST {last}"} & {*self.ledger()} and self.is_at_rest():
                    break
            else:
                raise AssertionError(f"{last} is missing after {self.losses()} reported losses, or not all replicas are attached")
        ledger = self.ledger()
        is_reported = self.losses() > self.settled_losses
        self.check(ledger, is_reported)
        self.counts["reported losses"] += is_reported
        self.first_unsettled = len(self.events)
        self.settled_losses = self.losses()
        self.settled_ledger = ledger
        self.may_be_lost = False

    def is_at_rest(self) -> bool:
        bookmarks = self.call("bookmark/list", {}).get("bookmarks", [])
        if [(bookmark.get("state"), bookmark.get("lag", {})) for bookmark in bookmarks] not in ([("ACTIVE", {})], [(None, {})]):
            return False
        return len(self.call("bookmark/consumers", {}).get("consumers", [])) == self.size

    def check(self, ledger: list[str], is_reported: bool) -> None:
        expected = self.events[self.first_unsettled:]
        is_first = not self.first_unsettled
        if self.kind in ("python", "script"):
            if is_first or is_reported:
                unknown = [key for key, value in self.keys.items() if not {f"PUT {key} {value}", f"LIST {key} {value}"} & {*ledger}]
                assert not unknown, f"keys are neither listed nor put: {unknown}"
            else:
                assert not (missing := {*expected} - {*ledger}), f"{len(missing)} events are missing in silence"
            return
        if not is_first and not is_reported:
            missing = {*expected} - {*ledger}
            assert not missing, f"{len(missing)} events are missing in silence"
            assert ledger == self.settled_ledger + expected, "events are repeated or out of order"
        events = [line for line in ledger if not line.startswith("LIST")]
        assert events == self.events[len(self.events) - len(events):], "the ledger is not the end of the history"
        keys = {key: value for _, key, value in (line.split(" ") for line in ledger)}
        assert {key: value for key, value in keys.items() if value} == self.keys, "the ledger does not lead to the keys"

    def interrupt(self) -> None:
        """Leaves the replicas running, stopped or dead, with events that they have not handled."""
        how = self.random.choice(["run", "stop", "stop one", "kill", "crash in a revision"])
        self.counts[how] += 1
        if how == "crash in a revision":
            self.put(40)
            self.settle()
        if how in ("kill", "crash in a revision"):
            self.kill()
        for replica in {"stop": self.running, "stop one": self.running[:1]}.get(how, []):
            replica.signal(signal.SIGSTOP)
        if how != "crash in a revision":
            self.write()
            return
        self.delete_jobs("jobs/")
        if self.kind in ("go", "rust"):
            self.start(1, batches=1)
            self.running.pop().process.wait(STUCK_SECONDS)

    def operate(self, *arguments: str) -> None:
        """The replicas may have replaced the bookmark meanwhile, so the command may fail."""
        subprocess.run([self.options.daymark, "bookmark", *arguments, "--endpoints", self.cluster.endpoints], capture_output=True,
                       timeout=STUCK_SECONDS, check=False)

    def watch(self) -> None:
        self.interrupt()
        self.operate("watch", "ledger", "--until-caught-up")

    def advance(self) -> None:
        self.interrupt()
        self.allow_loss()
        self.operate("advance", "ledger", str(self.transact([])))

    def advance_harmlessly(self) -> None:
        self.kill()
        self.operate("advance", "ledger", str(self.transact([])))
        self.write()

    def restart(self) -> None:
        self.write()
        self.put_and_delete()
        assert any(self.is_at_rest() for _ in polls(STUCK_SECONDS)), "the replicas do not settle"
        with self.cluster_down():
            pass

    def delete(self) -> None:
        self.interrupt()
        self.allow_loss()
        self.operate("delete", "ledger")
        self.write()

    def recreate(self) -> None:
        self.delete()
        self.operate("create", "ledger", "jobs/", "--prefix")

    def end_lease(self) -> None:
        self.interrupt()
        lease = self.call("lease/grant", {"TTL": 600})["ID"]
        self.call("bookmark/create", {"name": "ledger", **prefix("jobs/"), "lease": lease})
        self.allow_loss()
        self.call("lease/revoke", {"ID": lease})
        self.write()

    def exceed_lag(self) -> None:
        self.interrupt()
        self.allow_loss()
        # The replacement inherits the limit, so only one revision may exceed it.
        self.call("bookmark/create", {"name": "ledger", **prefix("jobs/"), "max_lag": {"bytes": 50_000}})
        key = f"jobs/large-{self.counts['keys']}-".ljust(60_000, "k")
        self.transact([{"request_put": {"key": encoded(key), "value": encoded("v")}}])
        self.keys[key] = "v"
        self.events.append(f"PUT {key} v")
        self.put(1)
        self.settle()
        # Its deletion will be as large.
        self.call("bookmark/create", {"name": "ledger", **prefix("jobs/")})
        self.delete_jobs("jobs/large")

    def restore(self) -> None:
        self.save_snapshot()
        model = dict(self.keys), list(self.events)
        self.interrupt()
        self.allow_loss()
        self.restore_snapshot()
        self.go_back(*model)

    def roll_back(self) -> None:
        self.copy_directories()
        model = dict(self.keys), list(self.events)
        ledger = self.settled_ledger
        if self.kind == "python" or self.random.random() < 0.5:
            self.interrupt()
        else:
            # A batch of the old history is committed in the new one.
            self.hold.touch()
            held = sum(replica.lines().count("HELD") for replica in self.running)
            self.put(1)
            assert any(sum(it.lines().count("HELD") for it in self.running) > held for _ in polls(STUCK_SECONDS)), "no batch"
        self.allow_loss()
        self.return_to_copies()
        self.go_back(*model)
        self.settled_ledger = ledger
        self.hold.unlink(missing_ok=True)

    def go_back(self, keys: dict[str, str], events: list[str]) -> None:
        self.keys = keys
        self.events = events
        self.first_unsettled = len(events)
        self.write()

    def play(self, done: list[str]) -> None:
        self.write()
        self.settle()
        for incident in self.random.sample(self.options.incidents, min(3, len(self.options.incidents))):
            done.append(incident)
            self.counts[incident] += 1
            getattr(self, incident)()
            # A compaction hides a replaced history from a consumer that has not seen it yet.
            if self.random.random() < 0.5 and incident != "roll_back":
                self.compact()
            self.settle()
        self.counts[self.kind] += 1


def play(options: argparse.Namespace, seed: int) -> collections.Counter[str]:
    done: list[str] = []
    with tempfile.TemporaryDirectory(prefix="daymark-losses-") as root, contextlib.ExitStack() as cleanup:
        played = Run(options, seed, Path(root), cleanup)
        try:
            played.play(done)
        except (AssertionError, OSError, ValueError, subprocess.TimeoutExpired, SystemExit):
            logs = "".join(f"--- {log.name}\n{log.read_text(errors='replace')[-400:]}" for log in sorted(Path(root).glob("*.err"))[-3:])
            print(f"FAILED --seed {seed} --runs 1: {played.size} in {played.kind}, after {done}\n{traceback.format_exc()}{logs}", flush=True)
            return collections.Counter(failed=1)
    print(f"ok {seed}", flush=True)
    return played.counts + collections.Counter(passed=1)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--daymark", default=default_daymark(), help="the program")
    parser.add_argument("--consumer", default=str(Path(default_daymark()).with_name("examples") / "consumer"),
                        help="tests/examples/consumer.rs, which ./test.sh --system --no-run builds")
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=KINDS)
    parser.add_argument("--incidents", nargs="+", choices=INCIDENTS, default=INCIDENTS)
    parser.add_argument("--seed", type=int, default=1, help="of the first run")
    parser.add_argument("--runs", type=int, default=200)
    parser.add_argument("--jobs", type=int, default=8, help="runs at a time")
    options = parser.parse_args()
    clean_up_at_sigterm()
    with concurrent.futures.ThreadPoolExecutor(options.jobs) as pool:
        results = pool.map(lambda seed: play(options, seed), range(options.seed, options.seed + options.runs))
        counts = sum(results, collections.Counter[str]())
    print(", ".join(f"{name}: {count}" for name, count in sorted(counts.items())))
    return int(counts["passed"] < max(1, options.runs))


if __name__ == "__main__":
    sys.exit(main())
