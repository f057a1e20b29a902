"""Exponential backoff."""

import random

from coordinator.common.runtime.backoff import Backoff, backoff_s


def test_delay_doubles_up_to_the_limit() -> None:
    """Both forms give the same delays, and any number of failures is safe."""
    backoff = Backoff(1, 5)
    assert [backoff.next_s() for _ in range(5)] == [backoff_s(n, 1, 5) for n in (1, 2, 3, 4, 10**6)] == [1, 2, 4, 5, 5]
    backoff.reset()
    assert backoff.next_s() == 1


def test_jitter_draws_one_number_per_delay() -> None:
    """Seeded simulations depend on exactly one draw per delay."""
    backoff, twin = Backoff(1, 4, random.Random(1), jitter=0.5), random.Random(1)
    for delay_s in (1, 2, 4, 4):
        assert backoff.next_s() == delay_s * (0.5 + 0.5 * twin.random())
