"""How soon the other members of single_faults.py are back at full speed after a fault has begun."""
import bisect
import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

# A request is late if it takes longer, or fails.
LATE_SECONDS = 0.1
# A busy machine delays a request now and then without any fault. So a late request marks the cluster as slow only if more than
# this share of the requests that began within the window around it is late.
LATE_SHARE_MAX = 0.1
WINDOW_SECONDS = 1.0
# The limit for the 95th percentile of the recovery times. With fewer faults, that percentile would be the maximum.
RECOVERY_SECONDS_MAX = 5
PERCENTILE_FAULTS_MIN = 20


class Timing(NamedTuple):
    """One request at another member than the victim, on the monotonic clock."""
    began: float
    ended: float
    has_failed: bool

    def is_late(self) -> bool:
        return self.has_failed or self.ended - self.began > LATE_SECONDS


class Recovery(NamedTuple):
    # From the beginning of the fault until the other members answer in time, and keep doing so for the rest of it.
    seconds: float = 0
    # At the other members, from the beginning of the fault until the load ends.
    requests: int = 0
    late: int = 0


def measure(timings: Iterable[Timing], fault_began: float, fault_ended: float) -> Recovery:
    """If the other members stay slow until the fault ends, the result is about its duration."""
    requests = sorted(timing for timing in timings if timing.ended >= fault_began)
    starts = [timing.began for timing in requests]

    def is_slow_around(moment: float) -> bool:
        window = requests[bisect.bisect_left(starts, moment - WINDOW_SECONDS / 2):bisect.bisect_right(starts, moment + WINDOW_SECONDS / 2)]
        return sum(timing.is_late() for timing in window) > LATE_SHARE_MAX * len(window)

    late = [timing for timing in requests if timing.is_late()]
    # A request that waits for longer than the window is no noise, however many others are answered meanwhile.
    ends = [timing.ended for timing in late
            if timing.began < fault_ended and (timing.ended - timing.began > WINDOW_SECONDS or is_slow_around(timing.began))]
    return Recovery(max(ends, default=fault_began) - fault_began, len(requests), len(late))


def percentile_95(values: Sequence[float]) -> float:
    return sorted(values)[math.ceil(0.95 * len(values)) - 1]
