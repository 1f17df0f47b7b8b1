"""The host of host_lives.py: chooses commands, kills or repeats some, finishes them as their messages advise, and tells the
model what it has meant by those that succeed."""
import contextlib
import os
import random
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence

from harness.models.host_clients import WAIT_SECONDS_MAX, Door, Refused
from harness.models.host_life import Life
from harness.models.host_model import STUCK, Tenant, Violation
from harness.models.host_site import CLUSTERS, Ended, Hung

KILLED_SHARE = 0.25
REPEATED_SHARE = 0.15
ATTEMPTS_MAX = 4
# The least and the greatest value of the limits that are changed. No client reaches them.
LIMITS = {"weight": (1, 16), "max_leases": (100, 999), "quota_bytes": (1 << 28, 1 << 30)}
# How often each kind of step is chosen, where it is possible. A move may be followed by `take-back`.
WEIGHTS = {"create": 3, "update": 3, "rename": 2, "branch": 2, "save": 3, "restore": 6, "backup-start": 1, "backup": 2,
           "backup-restore": 6, "move": 6, "move-again": 2, "delete": 2, "disarm": 1}

Place = tuple[str, str]


def flags(limits: dict[str, int], clients: Sequence[str] = ()) -> list[str]:
    return [*(f"--{key.replace('_', '-')}={value}" for key, value in limits.items()), *(f"--client-name={it}" for it in clients)]


class Host:
    """Each kind of step is a method."""

    def __init__(self, life: Life, cleanup: contextlib.ExitStack) -> None:
        self.life, self.model, self.site, self.cleanup = life, life.model, life.site, cleanup
        self.directory = cleanup.enter_context(tempfile.TemporaryDirectory(dir=self.site.directory))
        self.random = random.Random(life.seed)
        self.log: list[str] = []
        self.kind = ""
        # What the snapshot files have, and the newest backup of each tenant.
        self.files: dict[str, Tenant] = {}
        self.backups: dict[Place, Tenant] = {}
        # The continuous backups that run, by cluster.
        self.recorders: dict[str, subprocess.Popen[bytes]] = {}
        # Where each tenant that has moved away went.
        self.destinations: dict[Place, Place] = {}
        # A move whose clients do not write yet, because it will be taken back.
        self.regretted: tuple[Place, Place] | None = None
        # When the last attempt of a command has ended, if it was not the only one.
        self.repeated_until = 0.0

    def step(self) -> None:
        serving, free, moved = self.serving(), self.free(), self.moved()
        needs = {"create": free, "restore": self.files, "backup-restore": self.backups, "delete": serving + moved,
                 "branch": serving and free, "disarm": moved, "move-again": moved, "backup-start": serving and not self.recorders}
        kinds = [kind for kind in WEIGHTS if needs.get(kind, serving)]
        # Most commands are refused once the names run out.
        weights = [WEIGHTS[kind] * (4 if kind == "delete" and len(free) < 3 else 1) for kind in kinds]
        self.kind = "take-back" if self.regretted else self.random.choices(kinds, weights)[0]
        self.log.append(f"step {self.life.steps + 1}: {self.kind}")
        self.life.counts[self.kind] += 1
        with self.life.step():
            getattr(self, self.kind.replace("-", "_"))()

    def places(self, wanted: Callable[[Tenant | None], bool]) -> list[Place]:
        return [(door.cluster, door.tenant) for door in self.model.doors if door.tenant and wanted(self.model.behind.get(door))]

    def serving(self) -> list[Place]:
        return self.places(lambda tenant: tenant is not None and not tenant.has_moved)

    def moved(self) -> list[Place]:
        return self.places(lambda tenant: tenant is not None and tenant.has_moved)

    def free(self) -> list[Place]:
        return self.places(lambda tenant: tenant is None)

    def at(self, place: Place) -> Tenant | None:
        return self.model.tenants(place[0]).get(place[1])

    def pick(self, places: Sequence[Place]) -> tuple[str, str, Tenant]:
        cluster, name = self.random.choice(places)
        self.concerns(cluster, name)
        return cluster, name, self.model.tenants(cluster)[name]

    def other_name(self, cluster: str, name: str) -> str:
        """Mostly a free one."""
        others = [other for other in self.life.names if other != name]
        return self.random.choice([other for other in others if not self.at((cluster, other))] or others)

    def concerns(self, cluster: str, name: str, clients: Sequence[str] = ()) -> list[Door]:
        """Directs the clients at a tenant's name and at its client names. Returns these doors."""
        tenant = self.at((cluster, name))
        clients = sorted({*clients, *(tenant.clients if tenant else ())})
        doors = [Door(cluster, tenant=name), *(Door(cluster, client) for client in clients)]
        self.life.busy = self.life.busy + doors
        return doors

    def some_limits(self) -> dict[str, int]:
        key = self.random.choice(list(LIMITS))
        return {key: self.random.randint(*LIMITS[key])}

    def some_clients(self) -> list[str]:
        return self.random.sample(self.life.clients, self.random.choice((0, 1, 1, 1, 2)))

    def exists(self, cluster: str, name: str) -> bool:
        return bool(self.site.record(cluster, name))

    def delete_unfinished(self, cluster: str, name: str) -> None:
        for record in self.site.tenants(cluster):
            if record["name"] == name and (record.get("filling") or record.get("fence", {}).get("state") == "ARRIVING"):
                self.run(cluster, ["tenant", "delete", name, "--unfinished"])

    def run(self, cluster: str, words: Sequence[str], kill_at: float | None = None,
            when_ready: Callable[[], None] | None = None) -> Ended:
        ended = self.site.command(cluster, words, kill_at, when_ready)
        outcome = "killed" if ended.status is None else f"exit {ended.status}"
        self.log.append(f"  {cluster}: daymark {' '.join(words)}: {outcome}".replace(self.directory + os.sep, ""))
        self.log += [f"      {line}" for line in ended.said.splitlines()]
        return ended

    def give(self, cluster: str, words: list[str], must: bool = True, is_done: Callable[[], bool] = lambda: False,
             when_ready: Callable[[], None] | None = None, gives_up: Callable[[], bool] = lambda: False) -> bool:
        """Gives a command, and returns whether it has succeeded, which it `must` unless the cluster has a reason to refuse.
        If it was killed, the host `gives_up`, or repeats it and after a refusal looks whether it `is_done`."""
        fate, kill_at = self.random.random(), self.random.triangular(0.3, 1.05, 0.9)
        ended = self.run(cluster, words, kill_at if fate < KILLED_SHARE else None, when_ready)
        was_killed, is_repeated, done = ended.status is None, fate > 1 - REPEATED_SHARE, ended.status == 0
        self.repeated_until = 0
        is_given_up = was_killed and gives_up()
        for _ in range(ATTEMPTS_MAX if (was_killed and not is_given_up) or is_repeated else 0):
            ended = self.run(cluster, words, None, when_ready)
            self.repeated_until = time.monotonic()
            done = done or ended.status == 0 or (was_killed and is_done())
            if done or not was_killed:
                break
            if not must and "again" not in ended.said:
                break
        for what, count in (("succeeded", done), ("killed", was_killed), ("repeated", is_repeated)):
            self.life.counts[f"{self.kind} {what}"] += count
        if must and not done and not is_given_up:
            self.life.violations.append(Violation(STUCK, f"`{' '.join(words[:2])}` cannot be finished: {ended.said}"))
        return done

    def create(self) -> None:
        (cluster, name), clients, limits = self.random.choice(self.free()), self.some_clients(), self.some_limits()
        self.concerns(cluster, name, clients)
        words = ["tenant", "create", name, "--open", *flags(limits, clients)]
        if self.give(cluster, words, is_done=lambda: self.exists(cluster, name)):
            self.model.add(cluster, name, Tenant(clients=set(clients), limits=limits))

    def update(self) -> None:
        cluster, name, tenant = self.pick(self.serving())
        client, limits = self.random.choice(self.life.clients), self.some_limits()
        self.concerns(cluster, name, [client])
        removes, door = client in tenant.clients, Door(cluster, client)

        def is_done() -> bool:
            return (client in self.site.record(cluster, name)["settings"].get("client_names", [])) != removes

        words = ["tenant", "update", name, *flags(limits), f"--{'remove-' * removes}client-name={client}"]
        if self.give(cluster, words, is_done=is_done):
            tenant.limits.update(limits)
            tenant.clients ^= {client}
            if not removes:
                self.model.behind.setdefault(door, tenant)
            elif self.model.behind.get(door) is tenant:
                del self.model.behind[door]

    def rename(self) -> None:
        cluster, name, tenant = self.pick(self.serving())
        new = self.other_name(cluster, name)
        self.concerns(cluster, new)
        is_free = not self.at((cluster, new))
        if self.give(cluster, ["tenant", "rename", name, new], is_free, lambda: not self.exists(cluster, name)):
            del self.model.behind[Door(cluster, tenant=name)]
            self.model.behind[Door(cluster, tenant=new)] = tenant

    def branch(self) -> None:
        cluster, name, tenant = self.pick(self.serving())
        new, clients = self.other_name(cluster, name), self.some_clients()
        self.concerns(cluster, new, clients)
        is_free, at = not self.at((cluster, new)), [f"--revision={tenant.revision}"] * (self.random.random() < 0.5)

        def is_done() -> bool:
            # The cluster may still be making the copy that the killed command has asked for.
            self.delete_unfinished(cluster, new)
            return is_free and self.exists(cluster, new)

        if self.give(cluster, ["tenant", "branch", name, new, *at, *flags({}, clients)], is_free, is_done):
            self.model.add(cluster, new, Tenant(tenant.marker, set(tenant.writes), set(clients), dict(tenant.limits)))

    def delete(self) -> None:
        cluster, name, tenant = self.pick(self.serving() + 3 * self.moved())
        if self.give(cluster, ["tenant", "delete", name], is_done=lambda: not self.exists(cluster, name)):
            self.model.remove(tenant)

    def disarm(self) -> None:
        """A customer whose writes are refused ends the alarms of a tenant that has moved away."""
        cluster, _, tenant = self.pick(self.moved())
        door = self.model.doors_of(tenant)[0]
        self.log.append(f"  {door}: alarm disarm")
        with contextlib.suppress(Refused), contextlib.closing(self.life.gateways[cluster].another()) as gateway:
            gateway.disarm(door)
            self.life.counts["disarm succeeded"] += 1

    def save(self) -> None:
        cluster, name, tenant = self.pick(self.serving())
        file = os.path.join(self.directory, f"{self.life.steps}.db")
        if self.give(cluster, ["tenant", "save", name, file]):
            self.files[file] = tenant.data()

    def backup_cluster(self) -> str:
        """Chooses a cluster whose backup changes now."""
        cluster, _, _ = self.pick([place for place in self.serving() if place[0] in self.recorders] or self.serving())
        self.backups = {place: saved for place, saved in self.backups.items() if place[0] != cluster}
        return cluster

    def backup_start(self) -> None:
        cluster = self.backup_cluster()
        self.log.append(f"  {cluster}: daymark backup run --every 1s --to {cluster} &")
        words = ["backup", "run", "--every", "1s", "--to", os.path.join(self.directory, cluster)]
        self.recorders[cluster], _ = self.cleanup.enter_context(self.site.started(cluster, words))
        self.life.counts["backup-start succeeded"] += 1

    def backup(self) -> None:
        """Brings the backup of a cluster up to date, after the end of a continuous one."""
        cluster = self.backup_cluster()
        if recorder := self.recorders.pop(cluster, None):
            how = self.random.choice((signal.SIGTERM, signal.SIGKILL))
            self.log.append(f"  {cluster}: {how.name} to the continuous backup")
            recorder.send_signal(how)
            try:
                recorder.wait(WAIT_SECONDS_MAX)
            except subprocess.TimeoutExpired as error:
                raise Hung(f"the continuous backup has not ended {WAIT_SECONDS_MAX} s after {how.name}") from error
        if self.give(cluster, ["backup", "run", "--once", "--to", os.path.join(self.directory, cluster)]):
            self.backups |= {(cluster, name): it.data() for name, it in self.model.tenants(cluster).items() if not it.has_moved}

    def restore_place(self) -> Place:
        return self.random.choice(4 * self.serving() + self.free() + self.moved())

    def restore(self) -> None:
        file, (cluster, name) = self.random.choice(list(self.files)), self.restore_place()
        new = self.files[file].data()
        new.clients, new.limits = set(self.some_clients()), self.some_limits()
        settings = [] if self.at((cluster, name)) else ["--open", *flags(new.limits, sorted(new.clients))]
        self.fill(cluster, name, ["tenant", "restore", name, file, *settings], new)

    def backup_restore(self) -> None:
        source = self.random.choice(list(self.backups))
        cluster, name = source if self.random.random() < 0.5 else self.restore_place()
        new = self.backups[source].data()
        if name != source[1]:
            new.clients = set()
        place = os.path.join(self.directory, source[0])
        words = ["backup", "restore", "--from", place, "--tenant", source[1], "--into-tenant", name]
        self.fill(cluster, name, words, new)

    def fill(self, cluster: str, name: str, words: list[str], new: Tenant) -> None:
        """A restore. If the name has a tenant, `new` takes its place and its settings."""
        old = self.at((cluster, name))
        self.concerns(cluster, name, () if old else sorted(new.clients))
        must = bool(old) or not any(Door(cluster, client) in self.model.behind for client in new.clients)
        if not self.give(cluster, words + ["--replace"] * bool(old), must, lambda: not old and self.exists(cluster, name)):
            self.delete_unfinished(cluster, name)
            return
        if old:
            new.clients, new.limits, new.has_moved, new.keeps_from = old.clients, old.limits, old.has_moved, self.repeated_until
        # A restore that succeeds leads all its client names to the new tenant.
        doors = self.model.doors_of(old) if old else [Door(cluster, tenant=name), *(Door(cluster, it) for it in new.clients)]
        self.model.behind.update(dict.fromkeys(doors, new))

    def move_words(self, source: Place, target: Place) -> list[str]:
        return ["tenant", "move", source[1], "--to", self.site.members[target[0]].client_url(), "--to-tenant", target[1]]

    def move(self) -> None:
        cluster, name, old = self.pick(self.serving())
        [there] = (other for other in CLUSTERS if other != cluster)
        keeps_name = self.random.random() < (0.15 if (there, name) in self.serving() else 0.75)
        new_name = name if keeps_name else self.other_name(there, name)
        occupant, doors = self.at((there, new_name)), self.concerns(there, new_name, sorted(old.clients))
        pairs = [(door, Door(there, door.client, door.tenant and new_name)) for door in self.model.doors_of(old)]
        is_free = not occupant and not any(new in self.model.behind for _, new in pairs)
        is_regretted = self.random.random() < 0.25
        self.life.read_only = set(doors) if is_regretted else set()
        limits = self.some_limits() if self.random.random() < 0.3 else {}

        def change_settings() -> None:
            if self.run(cluster, ["tenant", "update", name, *flags(limits)]).status == 0:
                old.limits.update(limits)

        source, target = (cluster, name), (there, new_name)
        words, is_impatient, is_taken_back = self.move_words(source, target), self.random.random() < 0.4, False

        def gives_up() -> bool:
            nonlocal is_taken_back
            if not is_impatient:
                return False
            is_taken_back = self.run(cluster, [*words, "--take-back"]).status == 0
            return self.site.record(*source).get("fence", {}).get("state") != "MOVED"

        done = self.give(cluster, words + ["--switch"] * (not limits), is_free, when_ready=change_settings if limits else None,
                         gives_up=gives_up)
        if not done:
            self.delete_unfinished(*target)
        # A move back deletes what the tenant has left there, even if it is then refused.
        if occupant and occupant.has_moved and (done or is_taken_back or not self.exists(*target)):
            self.model.remove(occupant)
        if done or is_taken_back:
            new = Tenant(old.marker, old.writes, set(old.clients), dict(old.limits), has_moved=not done)
            old.has_moved, self.destinations[source], self.destinations[target] = done, target, source
            self.model.add(there, new_name, new)
            self.model.behind.update({door: new for _, door in pairs})
            self.life.switched = pairs if done else []
            self.life.check_settings(there)
        if done and is_regretted:
            self.regretted = source, target
        else:
            self.life.read_only = set()

    def move_again(self) -> None:
        """Repeats a move, or takes it back, after its copy has taken writes. Whatever the answer is, nothing may change."""
        cluster, name, _ = self.pick(self.moved())
        target = self.destinations[cluster, name]
        self.concerns(*target)
        action = self.random.choice(["--switch", "--take-back"])
        self.give(cluster, [*self.move_words((cluster, name), target), action], must=False)

    def take_back(self) -> None:
        assert self.regretted
        (source, target), self.regretted = self.regretted, None
        (_, _, old), (_, _, new) = self.pick([source]), self.pick([target])
        # The first write there may come just before the command stops the copy, or just after.
        is_raced = self.random.random() < 0.3
        if is_raced:
            self.life.read_only = set()
        must = not is_raced and new.revision == self.model.knowledge[Door(source[0], tenant=source[1])].revision
        words = [*self.move_words(source, target), "--take-back"]
        if self.give(source[0], words, must, lambda: "fence" not in self.site.record(*source)):
            old.has_moved, new.has_moved = False, True
            pairs = [(Door(target[0], door.client, door.tenant and target[1]), door) for door in self.model.doors_of(old)]
            self.life.switched = pairs
        self.life.read_only = set()
