"""Generates histories of a cluster with tenants under `daymark backup`, and exits with 1 if a restore differs from a model.

A history changes keys, users, passwords, alarms, tenants and their settings, and compacts. It is backed up continuously or by
single runs, sometimes encrypted or in bundles. In most histories, uploads fail for a while, and files go missing or are
truncated. In some, the cluster enables authentication meanwhile. Then the newest state, a time and a revision are restored, and a
member is started on each result. The model demands:

- The cluster and each tenant have the keys, logins and settings of one moment, and no alarm. That moment is the requested one,
  within the resolution that the manual states. The newest one is no older than status, the metric and the last run have claimed.
- `verify` passes exactly if the restore succeeds, except that it also reports a damaged file that the restore can avoid, and a
  tenant that only the cluster's full backup has.
- If status is green, the newest state is restored and verified. If not, `verify` fails, unless a full backup has the lost users.
  The metric and `list` agree with status.
- With `--allow-incomplete`, no store has authentication disabled and a key that has always needed a login.
- Without faults, every state that a run has saved is restored."""
import argparse
import collections
import concurrent.futures
import contextlib
import datetime
import itertools
import json
import math
import os
import pathlib
import random
import resource
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from harness.fixtures.gateway import Failed, call, decoded, encoded, prefix
from harness.fixtures.members import Server, clean_up_at_sigterm, default_daymark, free_port
from harness.fixtures.waiting import polls

# An age key pair for tests. The private key is 32 bytes of 0x42.
PUBLIC_KEY = "age1zvkyg2lqzraa2lnjvqej32nkuu0ues2s82hzrye869xeexvn73equnujwj"
PRIVATE_KEY = "AGE-SECRET-KEY-1GFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPQ4EGAEX"
CLUSTER = ""
PASSWORDS = ("one", "two", "three")
# A restored time may be this much older than requested.
AGE_SECONDS_MAX = 5
# A running backup reads keys, users and settings within this time of each other.
RESOLUTION_SECONDS = 1
WAIT_SECONDS_MAX = 60
# Limits on the size of a file, under which all uploads fail, all but the smallest, or only full backups.
FAILING_SIZES = (0, 330, 8000, 8000, 8000)


class State(NamedTuple):
    keys: Mapping[str, str]
    # Whether authentication is enabled, and the password of each user but root.
    logins: tuple[bool, Mapping[str, str]]
    # `open` and `max_leases` of a tenant.
    settings: tuple[bool, int]


class Change(NamedTuple):
    """A store has got `state` between two times. None stands for a tenant that does not exist."""
    begun: float
    ended: float
    state: State | None


class Member(Server):
    """A member whose gateway is called as root."""

    def __init__(self, program: str, directory: str, name: str) -> None:
        super().__init__("daymark", program, directory, name, flags=["--bcrypt-cost=4", "--auth-token-ttl=3600"])
        self.token = ""

    def wait(self) -> None:
        # /health would fail during an alarm, which `states` reports.
        def serves() -> bool:
            with contextlib.suppress(Failed):
                return bool(call(self, "auth/status", {}))
            return False
        wait_until(serves, f"the member {self.name} does not start")

    def ask(self, store: str, path: str, **request: object) -> dict[str, Any]:
        return call(self, path, request, store, token=self.token)

    def log_in(self) -> None:
        with contextlib.suppress(Failed):
            self.token = call(self, "auth/authenticate", {"name": "root", "password": "root"})["token"]

    def enable_auth(self, store: str) -> None:
        if "root" not in self.ask(store, "auth/user/list").get("users", []):
            self.ask(store, "auth/user/add", name="root", password=f"root{store}")
        self.ask(store, "auth/user/grant", user="root", role="root")
        self.ask(store, "auth/enable")
        if store == CLUSTER:
            self.log_in()

    def password(self, store: str, user: str) -> str:
        for password in PASSWORDS:
            with contextlib.suppress(Failed):
                call(self, "auth/authenticate", {"name": user, "password": password}, store)
                return password
        return "unknown"

    def tenants(self) -> dict[str, dict[str, Any]]:
        return {it["tenant"]["name"]: it["tenant"]["settings"] for it in self.ask(CLUSTER, "tenant/list").get("tenants", [])}

    def keys(self, store: str) -> dict[str, str]:
        return {decoded(it["key"]): decoded(it["value"]) for it in self.ask(store, "kv/range", **prefix("k")).get("kvs", [])}

    def is_enabled(self, store: str) -> bool:
        return bool(self.ask(store, "auth/status").get("enabled"))

    def states(self) -> dict[str, State]:
        """Reads all stores. To try passwords, it enables authentication in them."""
        tenants = self.tenants()
        states = {}
        for store in [CLUSTER, *tenants]:
            settings = tenants.get(store, {})
            assert not self.ask(store, "maintenance/alarm").get("alarms"), f"an alarm has returned in {store!r}"
            is_enabled = self.is_enabled(store)
            users = set(self.ask(store, "auth/user/list").get("users", [])) - {"root"}
            if (users or store == CLUSTER) and not is_enabled:
                self.enable_auth(store)
            logins = (is_enabled, {user: self.password(store, user) for user in users})
            states[store] = State(self.keys(store), logins, (settings.get("open", False), int(settings.get("max_leases", 0))))
        return states


def time_in(name: str) -> float:
    """The time in the name of a backup's file."""
    return datetime.datetime.strptime(name.split("-")[0], "%Y%m%dT%H%M%S.%f%z").timestamp()


def wait_until(condition: Callable[[], object], failure: str) -> None:
    assert any(condition() for _ in polls(WAIT_SECONDS_MAX, pause=0.3)), failure


def is_moment(changes: list[Change], found: State | None, earliest: float, latest: float, slack: float) -> bool:
    """Whether a store had all parts of `found` between two times, and within `slack` of each other."""
    ends = [change.ended for change in changes[1:]] + [math.inf]
    periods = [(it.begun, end, it.state) for it, end in zip(changes, ends, strict=True) if it.begun <= latest and end >= earliest - slack]
    if found is None or not slack:
        return any(state == found for _, _, state in periods)
    parts = [[(begun, end) for begun, end, state in periods if state and state[place] == part] for place, part in enumerate(found)]
    return any(max(begun for begun, _ in it) <= min(end for _, end in it) + slack for it in itertools.product(*parts))


class History:
    def __init__(self, options: argparse.Namespace, seed: int, cleanup: contextlib.ExitStack) -> None:
        self.program = options.program
        self.cleanup = cleanup
        self.choose = random.Random(seed)
        self.is_continuous = self.choose.random() < 0.4
        self.has_faults = self.choose.random() < 0.75
        self.directory = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="restores-"))
        self.place = pathlib.Path(self.directory, "backups")
        self.source = Member(options.source or options.program, self.directory, "source")
        cleanup.callback(self.source.kill)
        self.connection = [f"--endpoints={self.source.address()}", "--user=root:root", "--dial-timeout=1m"]
        self.back_up = [self.program, "backup", "run", f"--to={self.place}", *self.connection]
        self.back_up += [f"--encrypt-to={PUBLIC_KEY}"] * (self.choose.random() < 0.25)
        self.past = {CLUSTER: [Change(0, 0, State({}, (self.choose.random() < 0.6, {}), (False, 0)))]}
        # The change that has made each revision of the cluster.
        self.revisions = {1: self.past[CLUSTER][0]}
        self.alarmed: set[str] = set()
        # The times and revisions that a run has claimed to have saved, and the last such time since a file was lost.
        self.saved: list[tuple[float, int]] = []
        self.promised = 0.0
        self.has_lost_users = False
        # A time long after one single run, and before the next.
        self.unobserved = 0.0
        self.log: list[str] = []
        self.counts: collections.Counter[str] = collections.Counter()

    def note(self, text: str) -> None:
        self.log.append(f"{datetime.datetime.now(datetime.UTC):%H%M%S.%f} {text}")

    def command(self, *words: str) -> subprocess.CompletedProcess[str]:
        # Python ignores SIGXFSZ. A child that inherits this gets an error from a write beyond its limit.
        done = subprocess.run(words, capture_output=True, text=True, timeout=300, check=False, restore_signals=False,
                              env={"DAYMARK_BACKUP_IDENTITY": PRIVATE_KEY, "TMPDIR": self.directory, "PATH": os.defpath})
        self.note(f"{' '.join(words[1:])}: {done.returncode}\n{done.stderr}")
        assert done.returncode in (0, 1), "a command has crashed"
        return done

    def record(self, store: str, begun: float, state: State | None) -> None:
        self.past.setdefault(store, [Change(0, 0, None)]).append(Change(begun, time.time(), state))
        self.note(f"{store!r} is {state}")

    def create_tenant(self) -> None:
        name = f"t{len(self.past)}"
        begun = time.time()
        self.source.ask(CLUSTER, "tenant/create", name=name, settings={"max_leases": 1}, allow_unprotected=True)
        self.record(name, begun, State({}, (False, {}), (False, 1)))

    def toggle_alarm(self, store: str) -> None:
        self.source.ask(store, "maintenance/alarm", action="DEACTIVATE" if store in self.alarmed else "ACTIVATE", alarm="NOSPACE")
        self.alarmed ^= {store}

    def change(self, kind: str = "") -> None:
        choose = self.choose
        stores = [(store, state) for store, changes in self.past.items() if (state := changes[-1].state)]
        store, state = choose.choice(stores[:1] * 2 + stores[1:][-2:])
        kinds = ["key"] * 5 + ["user"] * 5 + ["compact"] + (["settings"] * 2 + ["delete"] if store else ["create"] * 2)
        is_enabled, users = state.logins
        # Until the cluster has authentication, it has no root that could enter a protected tenant.
        toggles = 3 * bool(self.source.token) if store else 4 * (not is_enabled)
        kind = kind or choose.choice(kinds + ["auth"] * toggles)
        ask = self.source.ask
        begun = time.time()
        if kind == "create":
            return self.create_tenant()
        if kind == "delete":
            ask(CLUSTER, "tenant/delete", name=store)
            return self.record(store, begun, None)
        if kind in ("key", "compact"):
            key = f"k{choose.randrange(3)}"
            keys = dict(state.keys)
            if keys.pop(key, None) and choose.random() < 0.3:
                response = ask(store, "kv/deleterange", key=encoded(key))
            else:
                keys[key] = str(len(self.past[store]))
                response = ask(store, "kv/put", key=encoded(key), value=encoded(keys[key]))
            state = state._replace(keys=keys)
            revision = int(response["header"]["revision"])
            if store == CLUSTER:
                self.revisions[revision] = Change(begun, time.time(), state)
            if kind == "compact":
                ask(store, "kv/compaction", revision=revision)
        elif kind == "user":
            user = choose.choice(["ann", "bob"])
            passwords = {**users, user: choose.choice([it for it in PASSWORDS if it != users.get(user)])}
            if user in users and choose.random() < 0.5:
                ask(store, "auth/user/delete", name=user)
                del passwords[user]
            else:
                ask(store, "auth/user/changepw" if user in users else "auth/user/add", name=user, password=passwords[user])
            state = state._replace(logins=(is_enabled, passwords))
        elif kind == "auth":
            if is_enabled:
                ask(store, "auth/disable")
            else:
                self.source.enable_auth(store)
            state = state._replace(logins=(not is_enabled, users))
        else:
            state = state._replace(settings=(choose.random() < 0.5, state.settings[1] + 1))
            ask(CLUSTER, "tenant/update", name=store, settings={"open": state.settings[0], "max_leases": state.settings[1]})
        return self.record(store, begun, state)

    def make_changes(self) -> None:
        """Makes a few changes, and may leave an alarm until the next ones."""
        for store in sorted(self.alarmed):
            self.toggle_alarm(store)
        for _ in range(self.choose.randint(2, 8)):
            self.change()
            time.sleep(self.choose.random() * 0.3 * self.is_continuous)
        if self.choose.random() < 0.25:
            self.toggle_alarm(self.choose.choice([store for store, changes in self.past.items() if changes[-1].state]))

    def size_limit(self) -> int:
        return self.choose.choice(FAILING_SIZES) if self.has_faults and self.choose.random() < 0.4 else resource.RLIM_INFINITY

    def lose_file(self) -> None:
        """May delete or truncate a file, most likely a recent one."""
        is_due = self.has_faults and self.choose.random() < 0.5
        pattern = self.choose.choice(["*.db", "*.changes", "*.users", "*/**/*.db", "*/**/*.changes", "*/**/*.users", "**/2*Z-*"])
        share = self.choose.random() ** 3
        files = sorted(self.place.glob(pattern), key=lambda file: file.name, reverse=True)
        if is_due and files:
            file = files[int(share * len(files))]
            kind = self.choose.choice(["lost", "truncated", "truncated"])
            kept_share = self.choose.choice([self.choose.random(), 0.5, 0.999999])
            # It may have expired, or be a part that has got its final name.
            with contextlib.suppress(FileNotFoundError):
                if kind == "lost":
                    file.unlink()
                elif file.suffix != ".part":
                    os.truncate(file, int(file.stat().st_size * kept_share))
            self.promised = 0
            self.has_lost_users |= file.suffix == ".users"
            self.note(f"{kind} {file}")
            self.counts[f"files {kind}"] += 1

    def promise(self, moment: float) -> None:
        self.promised = moment
        self.saved.append((moment, max(self.revisions)))

    def live_with_single_runs(self) -> None:
        for left in reversed(range(self.choose.randint(3, 5))):
            self.make_changes()
            if left == 1 and self.choose.random() < 0.5:
                time.sleep(AGE_SECONDS_MAX + 1)
                self.unobserved = time.time()
            limit = self.size_limit()
            # A later run would repair this, so the last one often needs a full backup that it does not get.
            if left == 0 and self.has_faults and not self.alarmed and self.choose.random() < 0.6:
                for kind in self.choose.choice([["user", "key"], ["key", "compact"]]):
                    self.change(kind)
                limit = max(FAILING_SIZES)
            flags = ["--once", *["--full-every=1ms"] * (self.choose.random() < 0.25)]
            if self.command("prlimit", f"--fsize={limit}", *self.back_up, *flags).returncode == 0:
                self.promise(self.last_file_time())
            else:
                assert limit != resource.RLIM_INFINITY, "a run fails without a reason"
                self.promised = 0
                self.counts["failed runs"] += 1
            self.lose_file()

    def live_with_continuous_run(self) -> None:
        port, keeper = free_port()
        keeper.close()
        flags = [f"--every={self.choose.choice([400, 1500, 3000])}ms", f"--full-every={self.choose.choice([4, 999])}s"]
        recorder = self.cleanup.enter_context(subprocess.Popen([*self.back_up, *flags, f"--listen-metrics=127.0.0.1:{port}"],
                                                               stderr=subprocess.DEVNULL, restore_signals=False, env={}))
        self.cleanup.callback(recorder.kill)
        def metric() -> int:
            with contextlib.suppress(OSError), urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=30) as response:
                return int(response.read().split()[-1])
            return 0
        def catch_up() -> None:
            moment = time.time() + RESOLUTION_SECONDS
            wait_until(lambda: metric() > moment, "the metric does not advance")
            # The metric is rounded down to a second, in which the first full backup may not have begun yet.
            begin = min((time_in(file.name) for file in self.place.glob("*.db")), default=0)
            wait_until(lambda: metric() > begin, "the metric does not advance")
            self.promise(metric())
        catch_up()
        for _ in range(self.choose.randint(2, 4)):
            limit = self.size_limit()
            self.note(f"files are limited to {limit} bytes")
            resource.prlimit(recorder.pid, resource.RLIMIT_FSIZE, (limit, resource.RLIM_INFINITY))
            self.make_changes()
            time.sleep(self.choose.random() * 2)
            self.lose_file()
        self.promised = 0
        ending = self.choose.choice(["kill", "kill", "heal", "stop"] if self.has_faults else ["heal", "stop"])
        self.note(f"the run ends with: {ending}")
        if ending == "stop":
            moment = time.time()
            recorder.terminate()
            if recorder.wait(300) == 0:
                self.promised = moment
            assert self.promised or self.has_faults, "a run fails without a reason"
            return
        if ending == "heal":
            resource.prlimit(recorder.pid, resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
            wait_until(lambda: (self.status() or 0) > max(it[-1].ended for it in self.past.values()), "the backup does not recover")
            catch_up()
        wait_until(lambda: (metric() > 0) == (self.status() is not None), "the metric and status disagree")
        recorder.kill()
        recorder.wait()

    def last_file_time(self) -> float:
        return max((time_in(file.name) for file in self.place.glob("*.changes")), default=0)

    def status(self) -> float | None:
        """The time of the newest state, if status says that it can be restored."""
        done = self.command(self.program, "status", "-wjson", f"--backups={self.place}", "--command-timeout=1m", *self.connection)
        backup = json.loads(done.stdout).get("backup")
        return datetime.datetime.fromisoformat(backup["time"]).timestamp() if backup else None

    def restore(self, flags: list[str]) -> tuple[Member, subprocess.CompletedProcess[str]]:
        member = Member(self.program, self.directory, "restored")
        self.cleanup.callback(member.kill)
        return member, self.command(self.program, "backup", "restore", f"--from={self.place}", *flags, f"--data-dir={member.dir}",
                                    "--name=restored", f"--initial-advertise-peer-urls={member.peer_url()}",
                                    f"--initial-cluster=restored={member.peer_url()}")

    def check_incomplete(self, flags: list[str]) -> None:
        """Restores what is left of a state that was refused, which must not open any keys."""
        member, restored = self.restore([*flags, "--allow-incomplete"])
        if restored.returncode:
            return
        self.counts["restored in part"] += 1
        member.start()
        member.log_in()
        is_protected = member.is_enabled(CLUSTER)
        if not is_protected:
            member.enable_auth(CLUSTER)
        found = {store: (member.keys(store), member.is_enabled(store)) for store in member.tenants()}
        found[CLUSTER] = (member.keys(CLUSTER), is_protected)
        member.remove()
        for store, (keys, is_enabled) in found.items():
            opened = {item for it in self.past[store] if it.state and not it.state.logins[0] for item in it.state.keys.items()}
            assert is_enabled or set(keys.items()) <= opened, f"{flags}: {store!r} has {keys} without authentication"

    def check(self, flags: list[str], must_succeed: bool, earliest: tuple[float, float], latest: float) -> bool:
        """Restores and compares one state, and returns whether it is verified. `earliest` has a bound for the cluster, and one
        for its tenants."""
        verified = self.command(self.program, "backup", "verify", f"--from={self.place}", *flags)
        member, restored = self.restore(flags)
        self.counts["refused" if restored.returncode else "restored"] += 1
        if restored.returncode:
            assert verified.returncode, "verify passes, but the restore fails"
            assert not must_succeed, "a state that was reported as saved is not restored"
            self.check_incomplete(flags)
            return False
        has_avoided = "of the cluster's full backup" in restored.stderr or "damaged" in verified.stderr or "cannot be used" in verified.stderr
        assert not verified.returncode or has_avoided, "verify fails, but the restore succeeds"
        member.start()
        member.log_in()
        found = member.states()
        member.remove()
        for store, changes in self.past.items():
            is_right = is_moment(changes, found.get(store), earliest[bool(store)], latest, RESOLUTION_SECONDS * self.is_continuous)
            assert is_right, f"{flags or 'the newest state'}: {store!r} was not {found.get(store)} at that moment"
        return not verified.returncode

    def play(self) -> None:
        choose = self.choose
        self.source.start()
        if self.past[CLUSTER][0].state == State({}, (True, {}), (False, 0)):
            self.source.enable_auth(CLUSTER)
        # More than eight tenants are saved in bundles.
        for _ in range(choose.choice([0, 0, 1, 1, 1, 2, 2, 2, 2, 10])):
            self.create_tenant()
        begun = time.time()
        if self.is_continuous:
            self.live_with_continuous_run()
        else:
            self.live_with_single_runs()
        ended = time.time()
        claimed = self.status()
        self.source.remove()
        newest = max(claimed or 0, self.promised)
        is_verified = self.check([], claimed is not None or self.promised > 0, (max(newest, self.last_file_time()), newest), math.inf)
        assert is_verified == (claimed is not None) or (is_verified and self.has_lost_users), "status does not predict verify"
        self.counts["green" if claimed else "red"] += 1

        is_saved = bool(self.saved) and choose.random() < 0.4
        anywhere = (self.unobserved or choose.uniform(begun, ended), choose.choice(list(self.revisions)))
        moment, revision = choose.choice(self.saved) if is_saved else anywhere
        must_succeed = is_saved and not self.has_faults
        text = datetime.datetime.fromtimestamp(moment, datetime.UTC).isoformat(timespec="milliseconds")
        earliest = moment if must_succeed else moment - AGE_SECONDS_MAX
        self.check([f"--time={text}"], must_succeed, (earliest, earliest), moment)
        # Tenants are restored as of the last record that has at most this revision.
        replaced = self.revisions[revision + 1].ended if revision + 1 in self.revisions else math.inf
        self.check([f"--revision={revision}"], must_succeed and len(self.past) == 1, (self.revisions[revision].begun, 0),
                   replaced + RESOLUTION_SECONDS * self.is_continuous)

        listed = json.loads(self.command(self.program, "backup", "list", "-wjson", f"--from={self.place}").stdout)
        assert (bool(listed["spans"]) and "problem" not in listed) == (claimed is not None), "list and status disagree"


def play(options: argparse.Namespace, seed: int) -> collections.Counter[str]:
    with contextlib.ExitStack() as cleanup:
        history = History(options, seed, cleanup)
        try:
            history.play()
        except (AssertionError, Failed) as error:
            files = sorted(str(file.relative_to(history.place)) for file in history.place.rglob("2*Z*"))
            print("\n".join([*history.log, *files, f"seed {seed}: {error}"]), flush=True)
            history.counts["WRONG"] += 1
        return history.counts


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--program", type=os.path.abspath, default=default_daymark())
    parser.add_argument("--source", type=os.path.abspath, help="another version of Daymark for the member that is backed up")
    parser.add_argument("--histories", type=int, default=20, help="default: %(default)s")
    parser.add_argument("--jobs", type=int, default=10, help="histories at once, which mostly wait. Default: %(default)s")
    parser.add_argument("--seed", type=int, default=1, help="of the first history; the others count up. Default: %(default)s")
    options = parser.parse_args()
    for name in [name for name in os.environ if name.startswith("ETCD")]:
        del os.environ[name]
    clean_up_at_sigterm()
    with concurrent.futures.ThreadPoolExecutor(options.jobs) as pool:
        seeds = range(options.seed, options.seed + options.histories)
        counts = sum(pool.map(lambda seed: play(options, seed), seeds), collections.Counter[str]())
    print(f"{options.histories} histories:", ", ".join(f"{name} {count}" for name, count in sorted(counts.items())))
    return int(counts["WRONG"] > 0)


if __name__ == "__main__":
    sys.exit(main())
