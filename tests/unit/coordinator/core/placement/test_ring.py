"""The ring, the fair shares and the bands."""

from __future__ import annotations

from collections import Counter

import pytest

from coordinator.core.placement import Ring, RingMember
from coordinator.core.placement.ring import TOKENS_MAX, name_position, shard_position
from coordinator.core.placement.shares import band_around, divide_by_weight, fair_shares


def members(*weights: float, zones: str = "") -> list[RingMember]:
    """Return members w0, w1, ... with these weights; `zones` has one letter per member."""
    return [RingMember(f"w{number}", zones[number : number + 1], weight) for number, weight in enumerate(weights)]


def ranked(ring: Ring, position: int) -> list[str]:
    """Return the workers of a ring, the nearest to a position first."""
    return sorted((member.id for member in ring.members), key=lambda name: ring.distance(position, name))


def test_ring_positions_are_stable_across_versions() -> None:
    """Positions and preferences are part of what masters of all versions must agree on."""
    ring = Ring(members(1, 1, 1, 1))
    assert name_position("loop_01") == 0x6B3F678A4C34E236
    assert shard_position(1 << 62) == 0xC41DA58624FD81ED
    preferred = [ranked(ring, name_position(f"loop_{number:02}"))[:2] for number in range(1, 5)]
    assert preferred == [["w3", "w0"], ["w2", "w3"], ["w0", "w2"], ["w2", "w0"]]


def test_shares_follow_the_weights() -> None:
    """A worker of twice the weight is first choice for about twice as many positions."""
    ring = Ring(members(1, 1, 2))
    first = Counter(ranked(ring, shard_position(number << 40))[0] for number in range(20_000))
    assert 0.42 < first["w2"] / 20_000 < 0.58


def test_keys_move_only_to_the_new_worker() -> None:
    """When a worker joins, a position's first choice stays or becomes the newcomer."""
    before, after = Ring(members(1, 1, 1)), Ring(members(1, 1, 1, 1))
    changed = 0
    for number in range(3_000):
        position = shard_position(number << 44)
        old, new = ranked(before, position)[0], ranked(after, position)[0]
        assert new in (old, "w3")
        changed += new != old
    assert 0.17 < changed / 3_000 < 0.33


def test_a_worker_without_a_zone_is_a_zone_of_its_own() -> None:
    """Workers without zones do not count as sharing one, nor with a zone of the same name as a worker."""
    assert RingMember("w1").domain != RingMember("w2").domain
    assert RingMember("w1").domain != RingMember("w2", zone="w1").domain


def test_distance_agrees_with_the_walk() -> None:
    """The nearest accepted worker on the walk is the one at the smallest distance, also in a subset of the ring."""
    ring = Ring(members(1, 0.5, 2, 1))
    subset = ring.subset({"w1", "w3"})
    for number in range(300):
        position = shard_position(number << 48)
        nearest = min(["w1", "w3"], key=lambda name: ring.distance(position, name))
        found = ring.first(position, lambda name: name in ("w1", "w3"))
        assert found == (ring.distance(position, nearest), nearest)
        assert subset.first(position, lambda name: True) == found


def test_empty_ring_returns_no_workers() -> None:
    """An empty ring returns no workers instead of raising."""
    ring = Ring([])
    assert ring.first(1, lambda name: True) is None


def test_bad_members_are_refused() -> None:
    """Duplicate ids and a zero weight are rejected."""
    with pytest.raises(ValueError, match="same id"):
        Ring([RingMember("w1"), RingMember("w1", zone="a")])
    with pytest.raises(ValueError, match="weight"):
        Ring([RingMember("w1", weight=0.0)])


def test_large_weights_are_scaled() -> None:
    """Very large weights are scaled down, so the number of tokens stays bounded."""
    ring = Ring([RingMember(f"w{number}", weight=1_000.0) for number in range(50)])
    assert len(ring._tokens) <= TOKENS_MAX + 50


@pytest.mark.parametrize(
    ("weights", "zones", "shards", "replicas", "expected"),
    [
        ([1, 1, 1, 1], "", 100, 2, [50, 50, 50, 50]),
        ([1, 1, 2], "", 100, 1, [25, 25, 50]),
        ([1, 1, 8], "", 100, 2, [50, 50, 100]),  # nobody holds a shard twice
        ([1, 1], "", 100, 3, [100, 100]),  # fewer workers than wanted copies
        ([1, 1, 1], "aab", 100, 2, [50, 50, 100]),  # one copy in each zone
        ([1, 1, 1, 1, 1, 1, 1], "aaabbbb", 84, 2, [28, 28, 28, 21, 21, 21, 21]),
        ([1] * 10, "a" + "b" * 9, 90, 2, [36] + [16] * 9),  # twice the plain share of 18 is the limit
        ([1, 1, 1, 1], "aabb", 100, 3, [75, 75, 75, 75]),  # two zones for three copies
        ([1, 1], "", 0, 2, [0, 0]),
    ],
)
def test_fair_shares(weights: list[float], zones: str, shards: int, replicas: int, expected: list[float]) -> None:
    """Shares are by weight, within what distinct workers and distinct zones allow."""
    shares = fair_shares(members(*weights, zones=zones), shards, replicas)
    assert list(shares.values()) == pytest.approx(expected)


@pytest.mark.parametrize(
    ("fair", "low", "middle", "high"),
    [(0.0, 0, 0, 0), (0.5, 0, 1, 1), (5.0, 5, 5, 5), (10.0, 9, 10, 11), (32.0, 29, 32, 35), (131.072, 118, 132, 144)],
)
def test_load_band_is_ten_percent_around_the_fair_share(fair: float, low: int, middle: int, high: int) -> None:
    """The band is 10 % to either side, in whole copies, and is never empty."""
    band = band_around(fair)
    assert (band.low, band.middle, band.high) == (low, middle, high)


def test_excess_over_a_limit_is_redistributed_by_weight() -> None:
    """The excess over a limit goes to the others by weight, up to their own limits."""
    assert divide_by_weight([1, 1, 2], [10, 100, 10], 40) == pytest.approx([10, 20, 10])
    assert divide_by_weight([3, 1], [10, 10], 20) == pytest.approx([10, 10])
