"""Which replicas go on when workers cannot reach each other."""

import pytest

from coordinator.common.model import Monotonic
from coordinator.core.control.connectivity import best_group
from coordinator.core.control.shards.failed_copies import AVOID_S, FailedCopies


@pytest.mark.parametrize(
    ("replicas", "cuts", "kept"),
    [
        ("abc", "", "abc"),
        ("abc", "ab ac", "bc"),
        ("abc", "ab bc", "ac"),
        ("abc", "ab", "ac"),
        ("abc", "ab ad", "bc"),
        ("ab", "ab", "a"),
        ("ab", "ab ac", "b"),
        ("abcde", "ac ad ae bc bd be", "cde"),
    ],
)
def test_the_largest_group_goes_on(replicas: str, cuts: str, kept: str) -> None:
    """Among equals it is the one that reaches more workers, and then the one with the primary, which is a."""
    assert best_group(replicas, "a", set(map(frozenset, cuts.split()))) == set(kept)


def test_a_stalled_target_is_tried_again_with_backoff() -> None:
    """All copies of one stall count once, and a quiet minute starts anew."""
    stalls, now_s, pauses_s = FailedCopies(), 0.0, []
    for gap_s in (20, 20, 20, 20, 20, 2 * AVOID_S):
        now_s += gap_s
        for _ in range(3):
            stalls.note(Monotonic(now_s), "w1")
        pauses_s.append(next(each for each in range(99) if not stalls.avoided(Monotonic(now_s + each))))
    assert pauses_s == [1, 2, 4, 8, 8, 1]
