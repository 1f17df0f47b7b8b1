"""Draws the sicknesses of single_faults.py: faults that leave a machine running, but slow. Each comes from a range, so that no
timeout has a gap beside it that the tests miss. The ranges are those of tests/simulation/tests/simulation/sickness.rs."""
import dataclasses
import math
import random

from harness.fixtures.bad_link import LinkFault

SICKNESSES = {
    "delay": "its packets are delayed, in one direction or in both",
    "jitter": "its packets are delayed by varying times",
    "loss": "a share of its packets is lost",
    "bandwidth": "its link is narrow",
    "mtu": "its packets above some size are lost",
    "bad-link": "two or three of the five faults above, each with its own direction",
    "pauses": "its process runs only in short turns",
    "slow-disk": "each of its syncs takes longer",
    "dead-connection": "all packets of one connection with the leader are dropped; for a leader, with any peer",
}
# By kind: the field of `LinkFault`, and its range.
LINK_RANGES = {
    "delay": ("delay", 0.01, 2.0),
    "jitter": ("jitter", 0.01, 2.0),
    "loss": ("loss", 0.01, 0.8),
    "bandwidth": ("bytes_per_second", 1e4, 1e7),
    "mtu": ("packet_bytes_max", 500, 8990),
}
# Longer than the request timeout, so that a cluster which only waits for the end fails requests.
SICK_SECONDS = (8.5, 12.0)
FLAPPING_SHARE = 0.3
# The range of each spell of a flapping sickness, and of the healthy time between two spells.
FLAP_SECONDS = (0.3, 4.0)


@dataclasses.dataclass(frozen=True)
class BadLink:
    outbound: LinkFault
    inbound: LinkFault

    def __str__(self) -> str:
        if self.outbound == self.inbound:
            return f"both ways {self.outbound}"
        return ", ".join(f"{name} {fault}" for name, fault in (("out", self.outbound), ("in", self.inbound)) if fault)


@dataclasses.dataclass(frozen=True)
class Pauses:
    stopped: float
    running: float

    def __str__(self) -> str:
        return f"stopped for {self.stopped} s, running for {self.running} s"


@dataclasses.dataclass(frozen=True)
class SlowDisk:
    sync_seconds: float

    def __str__(self) -> str:
        return f"{self.sync_seconds} s for each sync"


@dataclasses.dataclass(frozen=True)
class DeadConnection:
    """The connection is chosen at the beginning of each spell, among those that exist then."""

    def __str__(self) -> str:
        return "one at a time"


type Sickness = BadLink | Pauses | SlowDisk | DeadConnection


def between(draw: random.Random, low: float, high: float) -> float:
    """A number of three digits, for which each order of magnitude in the range is equally likely."""
    return float(f"{math.exp(draw.uniform(math.log(low), math.log(high))):.3g}")


def draw_link(draw: random.Random, kinds: list[str]) -> BadLink:
    outbound: dict[str, float] = {}
    inbound: dict[str, float] = {}
    for kind in kinds:
        field, low, high = LINK_RANGES[kind]
        value = between(draw, low, high)
        for direction in draw.choice([[outbound], [inbound], [outbound, inbound]]):
            direction[field] = value
    return BadLink(LinkFault(**outbound), LinkFault(**inbound))


def draw_sickness(draw: random.Random, kind: str) -> Sickness:
    match kind:
        case "pauses":
            return Pauses(stopped=between(draw, 0.05, 3.0), running=between(draw, 0.02, 1.0))
        case "slow-disk":
            return SlowDisk(between(draw, 0.02, 5.0))
        case "dead-connection":
            return DeadConnection()
        case "bad-link":
            return draw_link(draw, draw.sample(list(LINK_RANGES), draw.randint(2, 3)))
        case _:
            return draw_link(draw, [kind])


def draw_course(draw: random.Random) -> tuple[list[float], float]:
    """The seconds of each spell, and those between two spells. A steady sickness has one spell."""
    steady = draw.uniform(*SICK_SECONDS)
    if draw.random() >= FLAPPING_SHARE:
        return [steady], 0
    spell = between(draw, *FLAP_SECONDS)
    respite = between(draw, *FLAP_SECONDS)
    # Enough spells to span the shortest sickness.
    return [spell] * math.ceil((SICK_SECONDS[0] + respite) / (spell + respite)), respite
