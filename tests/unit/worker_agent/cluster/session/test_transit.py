"""Launches start on time although their orders were on their way for a while."""

from __future__ import annotations

from coordinator.api.v1 import session_pb2
from coordinator.common.model import Monotonic
from worker_agent.cluster.session.transit import WINDOW_S, DelayEstimator

AHEAD_S = 1_000.0
"""By how much the leader's clock is ahead of the worker's."""


def start_in_ms(transit: DelayEstimator, sent_at: float, delay_s: float, wait_ms: int = 500) -> int:
    """What is left of the wait of an order that was on its way for so long."""
    response = session_pb2.OpenResponse(leader_clock_us=round((sent_at + AHEAD_S) * 1e6))
    response.launch_dispatch.start_in_ms = wait_ms
    transit.observe(Monotonic(sent_at + delay_s), response)
    return response.launch_dispatch.start_in_ms


def test_transit_delay_is_subtracted_from_the_start_delay() -> None:
    """The quickest message tells how far the clocks are apart; a delay beyond that is taken off, to the millisecond."""
    transit = DelayEstimator()
    assert start_in_ms(transit, 1.0, 0.001) == 500
    assert start_in_ms(transit, 1.5, 0.081) in (420, 421)
    assert start_in_ms(transit, 1.6, 0.701) == 0


def test_any_message_updates_the_minimum_transit_time() -> None:
    """Grants come all the time, orders once in a while."""
    transit = DelayEstimator()
    grant = session_pb2.OpenResponse(lease_grant=session_pb2.LeaseGrant(heartbeat_sequence=1))
    grant.leader_clock_us = round((1.0 + AHEAD_S) * 1e6)
    transit.observe(Monotonic(1.001), grant)
    assert grant.WhichOneof("message") == "lease_grant"
    assert start_in_ms(transit, 1.2, 0.051) in (450, 451)


def test_old_transit_samples_expire_to_allow_for_clock_drift() -> None:
    """A message that seems quick because the clocks were elsewhere then is forgotten."""
    transit = DelayEstimator()
    assert start_in_ms(transit, 1.0, -0.2) == 500
    assert start_in_ms(transit, 2.0, 0.001) in (299, 300)
    start_in_ms(transit, 2.0 + WINDOW_S, 0.001)
    start_in_ms(transit, 3.0 + 2 * WINDOW_S, 0.001)
    assert start_in_ms(transit, 4.0 + 2 * WINDOW_S, 0.001) == 500


def test_dispatch_without_a_timestamp_counts_from_arrival() -> None:
    """An order without a time begins to count when it comes."""
    response = session_pb2.OpenResponse(launch_dispatch=session_pb2.LaunchDispatch(start_in_ms=500))
    DelayEstimator().observe(Monotonic(1.0), response)
    assert response.launch_dispatch.start_in_ms == 500
