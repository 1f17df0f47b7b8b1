"""What the host of host_lives.py means to have, and the rules by which the observations of its clients are judged."""
import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from harness.models.host_clients import GUEST, Door, Seen
from harness.models.host_site import CLUSTERS

REUSED = "reused revisions"
WRONG_TENANT = "calls in a wrong tenant"
TWO_WRITERS = "two writers"
LOST = "lost writes"
GAP = "gaps of watchers"
SETTINGS = "wrong settings"
STUCK = "commands that fail"
KINDS = (REUSED, WRONG_TENANT, TWO_WRITERS, LOST, GAP, SETTINGS, STUCK)


class Violation(NamedTuple):
    kind: str
    text: str


@dataclasses.dataclass(eq=False)
class Tenant:
    """The data behind a name. A restore makes a new one. Both sides of a move share one set of `writes`."""
    # It gets a new one after each step, so no saved state has the marker of a present one.
    marker: str = ""
    # The keys of the acknowledged writes that it must have.
    writes: set[str] = dataclasses.field(default_factory=set)
    clients: set[str] = dataclasses.field(default_factory=set)
    limits: dict[str, int] = dataclasses.field(default_factory=dict)
    has_moved: bool = False
    # Its revision after the last step.
    revision: int = 0
    # A repeated restore discards, as it should, the writes that have begun before this time.
    keeps_from: float = 0

    def data(self) -> Tenant:
        """What a snapshot that begins now has at least."""
        return Tenant(self.marker, set(self.writes), set(self.clients), dict(self.limits))


@dataclasses.dataclass
class Knowledge:
    """The highest revision that the clients of a door have seen, and with which contents."""
    revision: int = 0
    contents: frozenset[str] = frozenset()

    def learn(self, revision: int, contents: frozenset[str]) -> None:
        if revision >= self.revision:
            self.contents = contents | self.contents if revision == self.revision else contents
            self.revision = revision


class Model:
    """The tenants of both clusters, by the commands that have succeeded."""

    def __init__(self, names: Sequence[str], clients: Sequence[str]) -> None:
        self.doors = [Door(cluster, client) for cluster in CLUSTERS for client in clients]
        self.doors += [Door(cluster, tenant=name) for cluster in CLUSTERS for name in names]
        # Where each door is meant to lead. A client name leads to the tenant that got it while it led nowhere.
        self.behind: dict[Door, Tenant] = {}
        self.knowledge = {door: Knowledge() for door in self.doors}

    def tenants(self, cluster: str) -> dict[str, Tenant]:
        return {door.tenant: tenant for door, tenant in self.behind.items() if door.cluster == cluster and door.client == GUEST}

    def doors_of(self, tenant: Tenant) -> list[Door]:
        return [door for door in self.doors if self.behind.get(door) is tenant]

    def add(self, cluster: str, name: str, tenant: Tenant) -> None:
        self.behind[Door(cluster, tenant=name)] = tenant
        for client in tenant.clients:
            self.behind.setdefault(Door(cluster, client), tenant)

    def remove(self, tenant: Tenant) -> None:
        for door in self.doors_of(tenant):
            del self.behind[door]

    def lead(self, old: Door, new: Door) -> None:
        """The clients of one door go to another one, with what they know."""
        self.knowledge[new].learn(self.knowledge[old].revision, self.knowledge[old].contents)

    def judge(self, seen: Seen, before: Mapping[Door, Tenant]) -> Iterator[Violation]:
        """Judges and records a call during a step, `before` which the doors led as given. The calls of a door come in order."""
        known, what = self.knowledge[seen.door], f"a {'write' if seen.written else 'read'} through {seen.door}"
        meant = [tenant for tenant in (self.behind.get(seen.door), before.get(seen.door)) if tenant]
        tenant = next((tenant for tenant in meant if tenant.marker == seen.marker), None)
        if not tenant:
            markers = sorted({tenant.marker for tenant in meant}) or "no tenant"
            yield Violation(WRONG_TENANT, f"{what} finds the marker {seen.marker!r}; the host meant {markers}")
        elif seen.written and seen.begun >= tenant.keeps_from:
            tenant.writes.add(seen.written)
        is_known = not seen.written and known.contents == {seen.content}
        if seen.revision < known.revision or (seen.revision == known.revision and not is_known):
            yield Violation(REUSED, f"{what} gets revision {seen.revision} with {seen.content}; its clients have seen "
                                    f"revision {known.revision} with {' or '.join(sorted(known.contents))}")
        known.learn(seen.revision, frozenset([seen.content]))


def two_writers(calls: Sequence[Seen], marker: str, pairs: Sequence[tuple[Door, Door]]) -> Iterator[Violation]:
    """Judges the calls during a switch, which leads the clients of the tenant with `marker` from each first door to the second."""
    old, new = ([seen for seen in calls if seen.written and seen.marker == marker and seen.door in doors] for doors in zip(*pairs))
    if old and new:
        last, first = max(old, key=lambda seen: seen.begun), min(new, key=lambda seen: seen.ended)
        if last.begun > first.ended:
            yield Violation(TWO_WRITERS, f"{last.door} takes a write at revision {last.revision}, after {first.door} has "
                                         f"acknowledged one at {first.revision}")
