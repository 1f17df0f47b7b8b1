"""One life of host_lives.py: keeps clients busy during each step of the host, and examines every door after it."""
import collections
import concurrent.futures
import contextlib
import functools
import random
import threading
from collections.abc import Callable, Iterator

from harness.fixtures.waiting import polls
from harness.models.host_clients import GUEST, WAIT_SECONDS_MAX, Door, Gateway, Refused, Seen, Watcher
from harness.models.host_model import GAP, LOST, SETTINGS, TWO_WRITERS, WRONG_TENANT, Model, Tenant, Violation, two_writers
from harness.models.host_site import CLUSTERS, Site

# So few that names meet again all the time.
TENANT_NAMES = ("a", "b", "c")
CLIENT_NAMES = ("x", "y", "z")
PAUSE_SECONDS_MAX = 0.008


def patiently[T](call: Callable[[], T]) -> T:
    """Repeats a call while it fails for a passing reason."""
    for _ in polls(WAIT_SECONDS_MAX, pause=0.01):
        try:
            return call()
        except Refused as refusal:
            if not refusal.may_pass:
                raise
    return call()


class Life:
    """The clients of one life, and what they have found."""

    def __init__(self, site: Site, seed: int, cleanup: contextlib.ExitStack) -> None:
        self.site, self.seed = site, seed
        self.names, self.clients = ([f"{name}{seed}" for name in names] for names in (TENANT_NAMES, CLIENT_NAMES))
        self.model = Model(self.names, self.clients)
        contexts = {GUEST: site.authority.guest, **{client: site.authority.admit(client) for client in self.clients}}
        self.gateways = {name: Gateway(name, member, contexts) for name, member in site.members.items()}
        self.watchers: dict[Door, list[Watcher]] = {door: [] for door in self.model.doors}
        cleanup.callback(self.close)
        self.random = random.Random(f"clients {seed}")
        self.counts: collections.Counter[str] = collections.Counter()
        self.violations: list[Violation] = []
        self.steps = 0
        # The doors that the present step concerns, and those through which they only read.
        self.busy: list[Door] = []
        self.read_only: set[Door] = set()
        # The doors that any step has concerned. A certificate that the cluster has never heard of costs a handshake each time.
        self.used: set[Door] = set()
        # After a switch in the present step: the old and the new door of each client of the tenant.
        self.switched: list[tuple[Door, Door]] = []

    def close(self) -> None:
        for gateway in self.gateways.values():
            gateway.close()
        for watchers in self.watchers.values():
            for watcher in watchers:
                watcher.close()

    @contextlib.contextmanager
    def step(self) -> Iterator[None]:
        """Clients run during the block, which has to bring the model up to date. Then they are judged."""
        self.steps += 1
        self.busy, self.switched = [], []
        before, stop = dict(self.model.behind), threading.Event()
        moved = {door for door, tenant in before.items() if tenant.has_moved}
        with concurrent.futures.ThreadPoolExecutor(len(CLUSTERS)) as threads:
            running = [threads.submit(self.keep_calling, cluster, stop) for cluster in CLUSTERS]
            try:
                yield
            finally:
                stop.set()
        calls = [seen for thread in running for seen in thread.result()]
        arrivals = {new for _, new in self.switched}
        for seen in calls:
            if seen.door in moved and (tenant := self.model.behind.get(seen.door)):
                self.check_fence(seen, tenant)
            if seen.door not in arrivals:
                self.record(seen, before)
        if self.switched:
            self.violations += two_writers(calls, before[self.switched[0][0]].marker, self.switched)
        for old, new in self.switched:
            self.model.lead(old, new)
            self.watchers[new] += [Watcher(watcher.keys, watcher.revision) for watcher in self.watchers[old][-1:]]
        for seen in calls:
            if seen.door in arrivals:
                self.record(seen, before)
        # The doors of certificates come first, because a visit by name sets the next marker.
        self.used |= {*self.busy, *self.model.behind}
        for door in self.model.doors:
            if door in self.used:
                self.examine(door)
        self.try_foreign_name()

    def keep_calling(self, cluster: str, stop: threading.Event) -> list[Seen]:
        calls, chance = [], random.Random(f"{cluster} {self.seed} {self.steps}")
        while not stop.wait(chance.uniform(0, PAUSE_SECONDS_MAX)):
            doors = self.busy if chance.random() < 0.85 else sorted(self.used)
            doors = [door for door in doors if door.cluster == cluster]
            if doors:
                door = chance.choice(doors)
                with contextlib.suppress(Refused):
                    calls.append(self.gateways[cluster].visit(door, door not in self.read_only and chance.random() < 0.8))
        return calls

    def record(self, seen: Seen, before: dict[Door, Tenant]) -> None:
        self.counts["acknowledged writes"] += bool(seen.written)
        self.violations += self.model.judge(seen, before)

    def check_fence(self, seen: Seen, tenant: Tenant) -> None:
        if seen.written and tenant.has_moved:
            self.violations.append(Violation(TWO_WRITERS, f"{seen.door} has moved away, and takes a write at {seen.revision}"))

    def examine(self, door: Door) -> None:
        """A door leads to its tenant, which has all its writes, or else it takes no write."""
        gateway, tenant, writes = self.gateways[door.cluster], self.model.behind.get(door), door not in self.read_only
        if not tenant or tenant.has_moved:
            with contextlib.suppress(Refused):
                seen = gateway.visit(door, writes)
                self.record(seen, {})
                if tenant:
                    self.check_fence(seen, tenant)
            return
        marker = f"{door.tenant} in {door.cluster} after step {self.steps}" if door.tenant and writes else ""
        try:
            if marker:
                # After a read, the connection is known to be open: a marker must not be set twice.
                self.record(patiently(functools.partial(gateway.visit, door, False)), {})
            self.record(patiently(functools.partial(gateway.visit, door, writes, marker)), {})
            tenant.marker = marker or tenant.marker
            keys, tenant.revision = patiently(functools.partial(gateway.read_all, door))
        except Refused as refusal:
            self.violations.append(Violation(LOST, f"{door} should serve, and says: {refusal}"))
            return
        if lost := sorted(key for key in tenant.writes if keys.get(key, ("", 0))[0] != key):
            self.violations.append(Violation(LOST, f"{door} lacks {len(lost)} acknowledged writes, such as {lost[:5]}"))
        # A watcher is judged by a new write, which it has to get.
        for watcher in self.watchers[door] if writes else ():
            if self.random.random() < 0.15:
                watcher.close()
            elif wrong := watcher.catch_up(gateway, door, keys, tenant.revision):
                self.violations.append(Violation(GAP, f"a watcher of {door} {wrong}"))
        self.watchers[door] = self.watchers[door] or [Watcher(keys, tenant.revision)]

    def try_foreign_name(self) -> None:
        """A certificate of one tenant does not reach another one by its name."""
        doors = [Door(own.cluster, own.client, name) for own in self.model.doors if not own.tenant and own in self.model.behind
                 for name, tenant in self.model.tenants(own.cluster).items() if own.client not in tenant.clients]
        if doors:
            door = self.random.choice(doors)
            with contextlib.suppress(Refused):
                marker = self.gateways[door.cluster].visit(door, writes=False).marker
                self.violations.append(Violation(WRONG_TENANT, f"{door} finds the marker {marker!r}"))

    def check_settings(self, cluster: str) -> None:
        """The cluster lists the tenants that the host has made, with the settings that it has given."""
        listed = {tenant["name"]: tenant["settings"] for tenant in self.site.tenants(cluster) if not tenant.get("filling")}
        for name, tenant in self.model.tenants(cluster).items():
            settings = listed.pop(name, {})
            found = {key: int(settings.get(key, 0)) for key in tenant.limits}, sorted(settings.get("client_names", []))
            if found != (meant := (tenant.limits, sorted(tenant.clients))):
                self.violations.append(Violation(SETTINGS, f"{name} in {cluster} has {found}, and not {meant}"))
        self.violations += [Violation(SETTINGS, f"{cluster} has a tenant {name} that the host has not made") for name in listed]
