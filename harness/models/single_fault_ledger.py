"""What the clients of single_faults.py have sent and seen, and the checks of that against the history of a store."""
import collections
import dataclasses
import time
from collections.abc import Iterable
from typing import NamedTuple

from harness.fixtures.async_gateway import Message
from harness.fixtures.gateway import decoded
from harness.models.single_fault_plan import Fault
from harness.models.single_fault_recovery import Recovery

# Each value begins with a token that no other write has. A multiple of 3, so that it can be decoded alone.
TOKEN_BYTES = 24

FAILED = "failed"
DELAYED = "delayed"
DUPLICATE = "applied twice"
LOST = "lost"
WRONG = "wrong response"
EXPIRED = "lease expired"
DIVERGED = "members differ"
DEPOSED = "needless election"
UNNAMED = "not named by status"
UNHEALTHY = "no recovery"


class Finding(NamedTuple):
    rule: str
    member: str
    request: str
    error: str
    details: str
    # When it was found, as the members' logs give the time.
    clock: str


@dataclasses.dataclass
class Outcome:
    """The result of one fault."""
    fault: Fault
    victim: str = ""
    requests: int = 0
    violations: list[Finding] = dataclasses.field(default_factory=list)
    # Errors at a victim that was down or could not reach a majority in time.
    allowed: list[Finding] = dataclasses.field(default_factory=list)
    # The seconds of the slowest "write" and "read" at the other members, and of either at a "victim" that must serve.
    slowest: dict[str, float] = dataclasses.field(default_factory=lambda: {"write": 0.0, "read": 0.0, "victim": 0.0})
    recovery: Recovery = dataclasses.field(default_factory=Recovery)
    # How much the Raft term has grown.
    elections: int = 0
    # The findings of `status` at the end of a steady sickness, as kind and summary.
    findings: list[tuple[str, str]] | None = None
    timeline: list[str] = dataclasses.field(default_factory=list)
    logs: str = ""

    def note(self, event: str) -> None:
        self.timeline.append(f"{clock()} {event}")

    def add(self, rule: str, member: str, request: str, error: str, details: str = "", is_allowed: bool = False) -> None:
        (self.allowed if is_allowed else self.violations).append(Finding(rule, member, request, error, details, clock()))

    def count(self, rule: str) -> int:
        return sum(finding.rule == rule for finding in self.violations)


def clock() -> str:
    now = time.time()
    return f"{time.strftime('%H:%M:%S', time.gmtime(now))}.{int(now % 1 * 1000):03}"


class Event(NamedTuple):
    revision: int
    key: str
    # 0 for a deletion.
    version: int
    # The key of a lock has no value, and is its own token.
    token: str

    @staticmethod
    def of(pair: Message) -> Event:
        key = decoded(pair["key"])
        token = decoded(pair.get("value", "")[:TOKEN_BYTES // 3 * 4]).strip()
        return Event(int(pair["mod_revision"]), key, int(pair.get("version", 0)), token or key)


@dataclasses.dataclass
class Store:
    """The keys outside tenants, or those of one tenant, over the life of a cluster."""
    tenant: str
    # The history is checked up to here.
    checked_revision: int
    # The highest revision in any response so far, and the last acknowledged write of a key that never changes.
    seen_revision: int = 0
    last_write: Event | None = None
    # By token: the events of all checked history, so that a write is also caught if it returns during a later fault.
    applied: dict[str, Event] = dataclasses.field(default_factory=dict)
    # By token: the member that was sent the write.
    senders: dict[str, str] = dataclasses.field(default_factory=dict)
    # By token: errors which promise that the write was not applied.
    refused: dict[str, str] = dataclasses.field(default_factory=dict)
    # The events that responses have implied since the last check.
    promised: list[Event] = dataclasses.field(default_factory=list)

    def check_writes(self, history: Iterable[Event], outcome: Outcome) -> None:
        """Checks the events after `checked_revision`."""
        events = collections.defaultdict(list)
        for event in (event for event in history if event.version):
            sender = self.senders.get(event.token, "?")
            if first := self.applied.get(event.token):
                outcome.add(DUPLICATE, sender, "write", "two events", f"{first} and {event}")
            if error := self.refused.get(event.token):
                outcome.add(WRONG, sender, "write", f"applied in spite of {error}", str(event))
            self.applied[event.token] = event
            events[event.token].append(event)
        for event in self.promised:
            if event not in events[event.token]:
                outcome.add(WRONG if events[event.token] else LOST, self.senders.get(event.token, "?"), "write",
                            "the history lacks what a response has shown", f"{event}; it has {events[event.token]}")
        self.promised.clear()


@dataclasses.dataclass
class WatchLog:
    """The events that one member has sent for all keys of a store."""
    revision: int
    events: list[Event] = dataclasses.field(default_factory=list)

    def extend(self, events: Iterable[Event]) -> str:
        """Adds one response, which has whole revisions. Returns what is wrong with their order, if anything."""
        wrong = ""
        keys: set[str] = set()
        for event in events:
            if event.revision == self.revision + 1:
                keys.clear()
            elif event.revision != self.revision or not keys or event.key in keys:
                wrong = f"{event} follows revision {self.revision}"
            keys.add(event.key)
            self.revision = event.revision
            self.events.append(event)
        return wrong
