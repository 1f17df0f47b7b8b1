"""The faults of single_faults.py. A seed and a number determine one fault."""
import dataclasses
import random

KINDS = {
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
# With these, the victim is down or has no majority, so its own clients may get errors.
DISABLING = ("kill", "stop", "freeze", "cut-off")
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

    def __str__(self) -> str:
        durations = ", ".join(map(str, self.durations))
        return f"fault {self.number} ({self.kind}, {self.role}, {self.voters} voters, {durations} s)"


def generate(seed: int, number: int) -> Fault:
    deal, position = divmod(number, len(DECK))
    kind, role = random.Random(f"{seed} deck {deal}").sample(DECK, len(DECK))[position]
    draw = random.Random(f"{seed} fault {number}")
    # Shorter than the election timeout, about as long as an election, and longer than the request timeout.
    spans = [(0.2, 1.0), (1.0, 4.0), (8.5, 12.0)]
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
        case _:
            durations = [draw.uniform(0.2, 1.0)]
    return Fault(seed, number, kind, role, voters=(3, 5)[number % 2], delay=round(draw.uniform(0.3, 1.2), 2),
                 durations=tuple(round(seconds, 2) for seconds in durations))
