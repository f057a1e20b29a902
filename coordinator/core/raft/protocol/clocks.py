"""Estimate wall clock skew between masters. It matters because schedules follow the leader's clock. No I/O.

Measurement. A `ClockReading` carries the sender's wall clock and echoes the receiver's latest timestamp, along with how
long the sender held it. That bounds the time of the reading to one round trip on the receiver's monotonic clock,
however the delay was distributed. The interval is stored as the peer's wall clock minus the local monotonic clock, so a
local clock jump shows immediately and a peer's shows with its next message. Masters also gossip their readings, so
followers learn each other's clocks without exchanging messages.

Evaluation. The reference is the median of the known clocks, including the local one; with an even count it is the
middle two. A master is *skewed* if it certainly differs from the farther of these by more than `CLOCK_OFFSET_WARN_S`.
It *refuses to lead* if it certainly differs from the nearer by more than `CLOCK_OFFSET_MAX_S`. With only two clocks
both masters warn and neither refuses, since either could be wrong.

Invariant: among masters that know the same clocks, at least one is willing to lead. A true median clock lies within the
bounds given by the other intervals, and uncertainty only widens them. Masters that are connected, even indirectly,
eventually know the same clocks. clock_guard.py acts on the result.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from coordinator.api.v1 import peer_pb2
from coordinator.common.config.settings import RaftSettings
from coordinator.common.model import WallMs
from coordinator.common.model.clock import CLOCK_OFFSET_MAX_S, CLOCK_OFFSET_WARN_S, format_offset

SAMPLE_TTL_S = 10.0
"""Seconds for which a measurement of a peer's clock is valid. Three election timeouts apply if that is longer."""
PREFER_DIRECT_S = 1.0
"""Seconds by which a clock measurement gossiped by another master must be newer than a direct one to replace it."""
GOSSIP_S = 0.25
"""Seconds between the messages to a peer that also carry this master's measurements of the other peers' clocks."""
DRIFT = 0.001
"""Maximum drift between two clocks, in seconds per second. NTP slews at half this rate."""
RESOLUTION_S = 0.001
"""The resolution of a wall clock reading, in seconds: clocks are reported in whole milliseconds."""
US_MAX = 1 << 62
RECOVERY_RATIO = 0.8
"""Fraction of the skew limit to which a clock's offset must fall before its recovery is logged.

This hysteresis keeps a clock near the limit from flooding the log.
"""


@dataclass(frozen=True, slots=True)
class Interval:
    """Guaranteed bounds on a value in seconds. Invariant: low_s <= high_s."""

    low_s: float
    high_s: float

    @property
    def middle_s(self) -> float:
        """The midpoint of the bounds, which is the best estimate of the value."""
        return (self.low_s + self.high_s) / 2

    @property
    def uncertainty_s(self) -> float:
        """The maximum error of `middle_s`."""
        return (self.high_s - self.low_s) / 2


EXACT = Interval(0.0, 0.0)
"""An offset of zero without uncertainty, which represents the local clock when clocks are compared."""


@dataclass(frozen=True, slots=True)
class ClockStatus:
    """The result of comparing one wall clock with the others."""

    offset_s: float = 0.0
    """Estimated offset from the median; positive if ahead."""
    known: int = 1
    """Number of clocks compared, including this one."""
    is_skewed: bool = False
    """Whether the offset from the median clock exceeds `CLOCK_OFFSET_WARN_S`, even allowing for measurement error."""
    refuses_to_lead: bool = False
    """Whether the clock is too skewed for a leader: its offset certainly exceeds `CLOCK_OFFSET_MAX_S`."""


def _farthest(below_s: float, above_s: float) -> float:
    """Clamp `below_s` to <= 0 and `above_s` to >= 0, and return the one with the larger magnitude."""
    below_s, above_s = min(0.0, below_s), max(0.0, above_s)
    return below_s if -below_s > above_s else above_s


def _medians(values: Iterable[float]) -> tuple[float, float]:
    """Return the low and high medians, which are equal for an odd count."""
    ordered = sorted(values)
    return ordered[(len(ordered) - 1) // 2], ordered[len(ordered) // 2]


def evaluate_clock(clock: Interval, clocks: Sequence[Interval]) -> ClockStatus:
    """Compare `clock` with the median of `clocks`, which includes it. All offsets must share one reference."""
    lower_low, upper_low = _medians(other.low_s for other in clocks)
    lower_high, upper_high = _medians(other.high_s for other in clocks)
    lower, upper = _medians(other.middle_s for other in clocks)
    nearer_s = _farthest(clock.high_s - lower_low, clock.low_s - upper_high)
    farther_s = _farthest(clock.high_s - upper_low, clock.low_s - lower_high)
    return ClockStatus(
        offset_s=_farthest(clock.middle_s - upper, clock.middle_s - lower),
        known=len(clocks),
        is_skewed=abs(farther_s) > CLOCK_OFFSET_WARN_S,
        refuses_to_lead=abs(nearer_s) > CLOCK_OFFSET_MAX_S,
    )


@dataclass(frozen=True, slots=True)
class ClockStats:
    """A point-in-time view of the known clocks."""

    status: ClockStatus
    """Status of the local clock."""
    offsets: dict[str, Interval]
    """Each peer's wall clock minus the local one, by id."""


@dataclass(frozen=True, slots=True)
class _Sample:
    """A peer's wall clock minus this master's monotonic clock, as it was at `at_s`."""

    interval: Interval
    at_s: float
    is_direct: bool


@dataclass(frozen=True, slots=True)
class _Stamp:
    """When a peer sent its latest clock reading and when it arrived. Echoed so the peer can time the round trip."""

    sent_us: int
    received_s: float


class Clocks:
    """Tracks the peers' wall clocks. Every `now_s` argument is local monotonic time (`engine.now_s`)."""

    def __init__(self, peer_ids: Iterable[str], settings: RaftSettings, wall_ms: Callable[[], WallMs]) -> None:
        self.peer_ids = tuple(sorted(peer_ids))
        self._wall_ms = wall_ms
        self._sample_ttl_s = max(SAMPLE_TTL_S, 3 * settings.election_timeout_s_max)
        self._samples: dict[str, _Sample] = {}
        self._stamps: dict[str, _Stamp] = {}
        self._gossiped_s: dict[str, float] = {}
        self._logged_status = ClockStatus()

    # Exchanging readings

    def observe(self, peer_id: str, interval: Interval, at_s: float, *, is_direct: bool = True) -> None:
        """Record that a peer's wall clock minus the local monotonic clock was within `interval` at `at_s`."""
        known = self._samples.get(peer_id)
        if not is_direct and known is not None:
            superseded_at_s = known.at_s + PREFER_DIRECT_S if known.is_direct else known.at_s
            if at_s <= superseded_at_s:
                return
        self._samples[peer_id] = _Sample(interval, at_s, is_direct)

    def stamp(self, peer_id: str, now_s: float, *, gossip_all: bool) -> peer_pb2.ClockReading:
        """Build a clock reading for a peer. The caller must send it immediately."""
        wall_ms = self._wall_ms()
        reading = peer_pb2.ClockReading(wall_unix_ms=wall_ms, sent_at_us=_us(now_s))
        echo = self._stamps.get(peer_id)
        if echo is not None:
            reading.echo_us = echo.sent_us
            reading.held_us = max(0, _us(now_s - echo.received_s))
        if gossip_all or now_s - self._gossiped_s.get(peer_id, -GOSSIP_S) >= GOSSIP_S:
            self._gossiped_s[peer_id] = now_s
            wall_offset_s = wall_ms / 1_000 - now_s
            for id, known in self._samples.items():
                if id != peer_id and now_s - known.at_s < self._sample_ttl_s:
                    reading.others.add(
                        id=id,
                        offset_us=_us(known.interval.middle_s - wall_offset_s),
                        uncertainty_us=_us(known.interval.uncertainty_s),
                        age_us=max(0, _us(now_s - known.at_s)),
                    )
        return reading

    def receive(self, peer_id: str, reading: peer_pb2.ClockReading, now_s: float) -> None:
        """Record a peer's clock reading, unless its round-trip time is implausible."""
        self._stamps[peer_id] = _Stamp(reading.sent_at_us, now_s)
        round_trip_s = now_s - reading.echo_us / 1e6 - reading.held_us / 1e6
        if not reading.echo_us or not -RESOLUTION_S <= round_trip_s <= self._sample_ttl_s:
            return
        wall_s = reading.wall_unix_ms / 1_000
        earliest_s = wall_s - now_s
        interval = Interval(earliest_s, earliest_s + max(0.0, round_trip_s) + RESOLUTION_S)
        self.observe(peer_id, interval, now_s)
        for other in reading.others:
            if other.id in self.peer_ids and other.id != peer_id:
                offset_s, uncertainty_s = other.offset_us / 1e6, other.uncertainty_us / 1e6
                gossiped = Interval(
                    interval.low_s + offset_s - uncertainty_s, interval.high_s + offset_s + uncertainty_s
                )
                self.observe(other.id, gossiped, now_s - other.age_us / 1e6, is_direct=False)

    def connected(self, peer_id: str) -> None:
        """Forget a reconnected peer's timestamp, because a reboot resets its monotonic clock."""
        self._stamps.pop(peer_id, None)

    # Evaluation

    def wall_offset_s(self, now_s: float) -> float:
        """Return the local wall clock minus the monotonic clock. It changes only when the wall clock steps or slews."""
        return self._wall_ms() / 1_000 - now_s

    def offsets(self, now_s: float) -> dict[str, Interval]:
        """Return each peer's wall clock minus the local one, by id, omitting expired samples."""
        wall_offset_s = self.wall_offset_s(now_s)
        result = {}
        for id in self.peer_ids:
            known = self._samples.get(id)
            if known is not None and now_s - known.at_s < self._sample_ttl_s:
                drift_s = max(0.0, now_s - known.at_s) * DRIFT
                low_s, high_s = known.interval.low_s - drift_s, known.interval.high_s + drift_s
                # This master's own reading is rounded down too.
                result[id] = Interval(low_s - wall_offset_s - RESOLUTION_S, high_s - wall_offset_s)
        return result

    def status(self, now_s: float) -> ClockStatus:
        """Compare the local wall clock with the median of all known masters' clocks."""
        return evaluate_clock(EXACT, (EXACT, *self.offsets(now_s).values()))

    def peer_statuses(self, now_s: float) -> dict[str, ClockStatus]:
        """Compare each peer's wall clock with the median. The result is keyed by master id, smallest skew first."""
        offsets = self.offsets(now_s)
        clocks = (EXACT, *offsets.values())
        result = {id: evaluate_clock(offset, clocks) for id, offset in offsets.items()}
        return dict(sorted(result.items(), key=lambda item: (abs(item[1].offset_s), item[0])))

    def stats(self, now_s: float) -> ClockStats:
        """Return the local status and the peer offsets."""
        return ClockStats(self.status(now_s), self.offsets(now_s))

    def knows(self, peer_id: str, now_s: float) -> bool:
        """Return whether there is an unexpired sample for a peer."""
        known = self._samples.get(peer_id)
        return known is not None and now_s - known.at_s < self._sample_ttl_s

    def poll_status_change(self, now_s: float) -> str | None:
        """Return a log message if the local clock's status changed since the last message. Call periodically."""
        result, before = self.status(now_s), self._logged_status
        if (result.is_skewed, result.refuses_to_lead) == (before.is_skewed, before.refuses_to_lead):
            return None
        is_better = result.refuses_to_lead < before.refuses_to_lead or result.is_skewed < before.is_skewed
        limit_s = CLOCK_OFFSET_MAX_S if before.refuses_to_lead else CLOCK_OFFSET_WARN_S
        if is_better and result.known > 1 and abs(result.offset_s) > RECOVERY_RATIO * limit_s:
            return None
        self._logged_status = result
        if not result.is_skewed and not result.refuses_to_lead:
            return "wall clock agrees with the other masters' again"
        message = f"wall clock is {format_offset(result.offset_s)} the other masters'"
        if result.refuses_to_lead:
            limit = f"more than {CLOCK_OFFSET_MAX_S:g} s"
            return f"{message}, {limit}: this master refuses to lead until the clock is corrected; {ADVICE}"
        return f"{message}; schedules follow the leader's clock: {ADVICE}"


ADVICE = "check time synchronization on that host (chronyc tracking, timedatectl)"


def _us(seconds: float) -> int:
    """Convert to microseconds, clamped so that an absurd value from a peer still fits when gossiped."""
    return max(-US_MAX, min(US_MAX, round(seconds * 1e6)))
