"""The one rate limiter."""

import math

import pytest

from coordinator.common.runtime.token_bucket import TokenBucket


def passed_at_s(bucket, now_s, amount):
    """Take an amount, poll until it may be used, and return that time."""
    position = bucket.taken
    bucket.take(now_s, amount)
    for _ in range(3):
        now_s += bucket.delay_s(now_s, position)
    assert bucket.delay_s(now_s, position) == 0
    return now_s


@pytest.mark.parametrize("start_s", [-5, 0, 0.1, 1e8 + 0.1])
def test_a_burst_passes_at_once_and_the_rest_at_the_rate(start_s):
    """The burst is exact whatever the clock shows, and a long silence earns only one."""
    bucket = TokenBucket(20, burst=3)
    for now_s in (start_s, start_s + 3_600):
        assert [bucket.take(now_s) for _ in range(7)] == [0, 0, 0, 0, 0.05, 0.1, 0.15]


def test_an_amount_above_the_burst_passes_and_delays_what_follows():
    """Otherwise the largest request could never be served."""
    bucket = TokenBucket(10, burst=10)
    assert bucket.take(0, 50) == 0
    assert bucket.take(0) == 4


def test_frequent_looks_lose_no_fraction_of_a_token():
    """Each look earns a thousandth of a token."""
    bucket = TokenBucket(1, burst=0)
    bucket.take(0, 2)
    delays_s = [bucket.delay_s(ms / 1_000) for ms in range(1_001)]
    assert delays_s[-1] == pytest.approx(1)


def test_a_clock_that_steps_back_neither_earns_nor_costs_tokens():
    """Saved tokens stay usable, and the time that passes again counts once."""
    bucket = TokenBucket(1, burst=2)
    assert [bucket.take(now_s) for now_s in (100, 40, 100, 40, 100)] == [0, 0, 0, 1, 2]
    assert bucket.delay_s(101) == 2


@pytest.mark.parametrize("start_s", [0, 1e8])
def test_polling_ends_despite_rounding(start_s):
    """No wait is too short to advance the clock, and the errors do not add up."""
    bucket = TokenBucket(7, burst=0)
    now_s = start_s
    for _ in range(701):
        now_s = passed_at_s(bucket, now_s, 0.1)
    assert now_s - start_s == pytest.approx(10)


def test_a_new_rate_applies_to_those_who_wait():
    """Later takers do not delay an earlier one, and lifting the limit ends every wait."""
    bucket = TokenBucket(1_000, burst=0)
    bucket.take(0, 600)
    position = bucket.taken
    bucket.take(0, 1_000_000)
    assert bucket.delay_s(0, position) == pytest.approx(0.6)
    bucket.set_rate(0.1, 100, burst=100)
    assert bucket.delay_s(0.1, position) == pytest.approx(5)
    bucket.set_rate(0.1, math.inf, burst=0)
    assert bucket.delay_s(0.1, position) == bucket.delay_s(0.1) == 0


def test_a_lower_limit_does_not_charge_for_the_past():
    """A burst at 100 MB/s would otherwise stop a copy at 1 MB/s for 99 seconds."""
    bucket = TokenBucket(100, burst=100)
    bucket.take(0, 100)
    bucket.set_rate(0, 1, burst=1)
    assert bucket.delay_s(0) == 0


def test_a_bucket_without_a_limit_is_full_when_it_gets_one():
    """What was taken before does not count."""
    bucket = TokenBucket()
    assert bucket.take(0, 1e12) == bucket.take(0, 1e12) == 0
    bucket.set_rate(0, 1, burst=1)
    assert [bucket.take(0) for _ in range(3)] == [0, 0, 1]


def test_a_rate_of_zero_never_repays_a_debt():
    """The burst still passes."""
    bucket = TokenBucket(0, burst=1)
    assert [bucket.take(now_s) for now_s in (0, 10, 1e9)] == [0, 0, math.inf]


def test_refunded_tokens_do_not_count():
    """A copy reserves the largest chunk, and pays for the real one. Refunds never exceed the burst size."""
    bucket = TokenBucket(1_000, burst=0)
    now_s = 0
    for _ in range(100):
        now_s = passed_at_s(bucket, now_s, 500_000)
        bucket.refund(500_000 - 100)
    assert now_s == pytest.approx(9.9)
    bucket.refund(1e9)
    assert [bucket.take(now_s, 1_000) for _ in range(2)] == [0, 1]
