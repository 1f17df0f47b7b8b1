"""The faults of single_faults.py. A seed and a number determine one fault."""
import dataclasses
import random

from harness.models.single_fault_sickness import LINK_RANGES, SICKNESSES, Sickness, draw_course, draw_sickness

OUTAGES = {
    "kill": "SIGKILL, and a restart",
    "stop": "SIGTERM, and a restart",
    "freeze": "SIGSTOP, and SIGCONT",
    "cut-off": "all packets to and from its peers are dropped",
    "reset": "its connections with the leader are reset, several times; those of a leader with all peers",
    "hung-disk": "its file system is frozen",
    "hung-sync": "its syncs do not return",
    "stalls": "its file system is frozen several times, for up to half a second",
    "transfer": "the leadership moves to another voter",
}
KINDS = OUTAGES | SICKNESSES
# With these, the victim is down or may not reach a majority in time, so its own clients may get errors.
DISABLING = ("kill", "stop", "freeze", "cut-off", *LINK_RANGES, "bad-link", "pauses")
# With these, requests wait for an election or a new connection, so a single request has no limit on its duration.
DELAYING = (*DISABLING, "dead-connection")
ROLES = ("leader", "follower", "replica")
# Each run of this many faults has every kind in every role, and the leader twice as often as another role.
DECK = [(kind, "leader" if kind == "transfer" else role) for kind in KINDS for role in ("leader", *ROLES)]


@dataclasses.dataclass(frozen=True)
class Fault:
    seed: int
    number: int
    kind: str
    role: str
    voters: int
    # The seconds of load before it.
    delay: float
    # The seconds of each occurrence, which for a reset and a transfer are those until the next one.
    durations: tuple[float, ...]
    sickness: Sickness | None = None
    # The healthy seconds between two spells of a flapping sickness.
    respite: float = 0

    def seconds(self) -> float:
        return sum(self.durations) + self.respite * (len(self.durations) - 1)

    def __str__(self) -> str:
        course = f"{', '.join(map(str, self.durations))} s"
        if self.respite:
            course = f"{len(self.durations)} spells of {self.durations[0]} s, {self.respite} s apart"
        kind = f"{self.kind}: {self.sickness}" if self.sickness else self.kind
        return f"fault {self.number} ({kind}, {self.role}, {self.voters} voters, {course})"


def generate(seed: int, number: int) -> Fault:
    deal, position = divmod(number, len(DECK))
    kind, role = random.Random(f"{seed} deck {deal}").sample(DECK, len(DECK))[position]
    draw = random.Random(f"{seed} fault {number}")
    # Shorter than the election timeout, about as long as an election, and longer than the request timeout.
    spans = [(0.2, 1.0), (1.0, 4.0), (8.5, 12.0)]
    sickness = None
    respite = 0.0
    match kind:
        case "kill" | "stop":
            durations = [draw.uniform(*draw.choice(spans[:2]))]
        case "freeze" | "cut-off":
            durations = [draw.uniform(*draw.choices(spans, [2, 6, 2])[0])]
        case "hung-disk" | "hung-sync":
            durations = [draw.uniform(*draw.choices(spans, [1, 3, 6])[0])]
        case "stalls":
            durations = [draw.uniform(0.1, 0.5) for _ in range(draw.randint(4, 8))]
        case "reset":
            durations = [draw.uniform(0.1, 1.0) for _ in range(draw.randint(1, 4))]
        case "transfer":
            durations = [draw.uniform(0.2, 1.0)]
        case _:
            sickness = draw_sickness(draw, kind)
            durations, respite = draw_course(draw)
    return Fault(seed, number, kind, role, voters=(3, 5)[number % 2], delay=round(draw.uniform(0.3, 1.2), 2),
                 durations=tuple(round(seconds, 2) for seconds in durations), sickness=sickness, respite=respite)
