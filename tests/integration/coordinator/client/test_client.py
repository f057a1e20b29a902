"""The client finds a master that can answer, retries only when safe, and reports failure in one line."""

from __future__ import annotations

import asyncio
import random
import time

import pytest

from coordinator.api.v1 import cluster_pb2, types_pb2
from coordinator.client import AsyncClusterClient, ClusterClient
from coordinator.common.model import errors
from coordinator.common.model.errors import (
    InvalidRequest,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    RefusalReason,
    Refused,
    TimedOut,
    Unreachable,
)
from coordinator.common.rpc.retry import BUDGET_TOKENS, WAIT_S_FIRST, WAIT_S_MAX, RetryBudget, may_retry
from coordinator.common.runtime.backoff import Backoff
from coordinator.local.ports import free_ports
from tests.support.fakes.masters import always, in_turn, masters
from tests.support.waiting import WAIT_S

STATUS = cluster_pb2.GetStatusResponse(cluster_name="test", leader_id="m1")
REMOVED = cluster_pb2.RemoveNodeResponse()


def dead_address() -> str:
    """Return an address that nothing listens on."""
    return f"127.0.0.1:{free_ports(1)[0]}"


async def test_unreachable_master_is_skipped() -> None:
    """A master that accepts no connection is passed over without waiting."""
    async with masters(always(STATUS)) as (alive,):
        async with AsyncClusterClient([dead_address(), alive.address]) as client:
            assert (await client.status()).leader_id == "m1"
            assert (await client.status()).leader_id == "m1"
    assert len(alive.requests) == 2


async def test_follows_the_hint_to_the_leader() -> None:
    """NotLeader with an address leads to that address next, even one that the client was not given."""
    async with masters(always(STATUS)) as (leader,):
        hint = NotLeader("m2 does not lead", "m1", leader.address)
        async with masters(always(hint)) as (follower,):
            async with AsyncClusterClient([follower.address]) as client:
                assert (await client.status()).cluster_name == "test"
    assert (len(follower.requests), len(leader.requests)) == (1, 1)


async def test_waits_for_an_election_to_end() -> None:
    """NoLeader is retried until a leader is elected."""
    async with masters(in_turn(NoLeader("none"), NoLeader("none"), NoLeader("none"), STATUS)) as (master,):
        async with AsyncClusterClient([master.address], rng=random.Random(1)) as client:
            assert (await client.status()).leader_id == "m1"
    assert len(master.requests) == 4


async def test_a_change_is_retried_under_the_same_request_id() -> None:
    """After an unknown outcome the same request goes out again, so that the machine applies it once."""
    async with masters(in_turn(OutcomeUnknown("the leader changed"), REMOVED)) as (master,):
        async with AsyncClusterClient([master.address]) as client:
            await client.nodes.remove("w1")
    first, second = master.requests
    assert first.request_id == second.request_id != ""


async def test_each_change_gets_a_distinct_request_id() -> None:
    """Two changes are two requests; the caller's own id is kept where there is one."""
    async with masters(always(REMOVED)) as (master,):
        async with AsyncClusterClient([master.address]) as client:
            await client.nodes.remove("w1")
            await client.nodes.remove("w1")
            await client.nodes.remove("w1", request_id="mine")
    ids = [request.request_id for request in master.requests]
    assert len(set(ids)) == 3
    assert ids[2] == "mine"


@pytest.mark.parametrize(
    "error",
    [
        Refused(RefusalReason.PRECONDITION, "w1 is active"),
        InvalidRequest("weight is 0"),
        errors.CorruptData("raft.log"),
    ],
    ids=lambda error: type(error).__name__,
)
async def test_permanent_error_is_not_retried(error: errors.CoordinatorError) -> None:
    """A permanent error is raised at once, as the class that the master raised."""
    async with masters(always(error)) as (master,):
        async with AsyncClusterClient([master.address]) as client:
            with pytest.raises(type(error), match=str(error)):
                await client.nodes.remove("w1")
    assert len(master.requests) == 1


async def test_error_lists_all_addresses_if_no_master_is_reachable() -> None:
    """If no master accepts a connection, the client fails long before its timeout and names the addresses."""
    addresses = [dead_address(), dead_address(), dead_address()]
    async with AsyncClusterClient(addresses, timeout_s=2 * WAIT_S) as client, asyncio.timeout(WAIT_S):
        with pytest.raises(Unreachable) as caught:
            await client.status()
    assert str(caught.value) == f"no master is reachable; tried {', '.join(addresses)}"


@pytest.mark.full
async def test_a_master_that_hangs_does_not_use_up_the_deadline() -> None:
    """Half of the time is kept for the other masters."""
    async with masters(always(None), always(STATUS)) as (hanging, alive):
        async with AsyncClusterClient([hanging.address, alive.address], timeout_s=3.0) as client:
            assert (await client.status()).leader_id == "m1"
    assert len(hanging.requests) == 1


async def test_pending_call_fails_when_the_client_is_closed() -> None:
    """A call pending at close fails with an error; it is not cancelled and does not reconnect."""
    has_come = asyncio.Event()
    async with masters(lambda _: has_come.set()) as (hanging,):
        client = AsyncClusterClient([hanging.address], timeout_s=30.0)
        waiting = asyncio.create_task(client.status())
        await has_come.wait()
        await client.close()
        with pytest.raises(errors.DefiniteError, match="was closed"):
            await waiting
    assert len(hanging.requests) == 1


async def test_call_times_out_and_names_the_masters_tried() -> None:
    """If all masters hang, a read raises Expired at its timeout."""
    async with masters(always(None)) as (hanging,):
        async with AsyncClusterClient([hanging.address], timeout_s=0.5) as client:
            began_s = time.monotonic()
            with pytest.raises(errors.Expired, match=hanging.address):
                await client.status()
    assert time.monotonic() - began_s > 0.3


@pytest.mark.full
async def test_prolonged_election_raises_no_leader() -> None:
    """The caller gets the masters' last error, not a timeout."""
    async with masters(always(NoLeader("no master leads"))) as (master,):
        async with AsyncClusterClient([master.address], timeout_s=2.0) as client:
            with pytest.raises(NoLeader, match="no master leads"):
                await client.status()


async def test_master_error_takes_precedence_over_connection_errors() -> None:
    """With one master left, which knows no leader, the answer is that there is no leader, not that nobody answers."""
    async with masters(always(NoLeader("no master leads"))) as (alive,):
        async with AsyncClusterClient([alive.address, dead_address()], timeout_s=2.0) as client:
            with pytest.raises(NoLeader, match="no master leads"):
                await client.status()


@pytest.mark.full
async def test_a_timeout_does_not_hide_an_earlier_error() -> None:
    """A read raises the master's error. A change may have been applied, so its timeout only quotes that error."""
    for expected, is_change in ((NoLeader, False), (TimedOut, True)):
        async with masters(in_turn(NoLeader("no master leads"), None)) as (master,):
            async with AsyncClusterClient([master.address], timeout_s=2.0) as client:
                with pytest.raises(expected, match="no master leads"):
                    await (client.nodes.remove("w1") if is_change else client.nodes.list())


async def test_no_retry_is_scheduled_just_before_the_deadline() -> None:
    """It would time out, and the caller could no longer be sure that the change was not applied."""
    async with masters(in_turn(Overloaded("busy", retry_after_s=9.8), None)) as (master,):
        async with AsyncClusterClient([master.address], timeout_s=10.0) as client:
            with pytest.raises(Overloaded):
                await client.nodes.remove("w1")
    assert len(master.requests) == 1


async def test_unknown_outcome_is_not_turned_into_a_definite_failure() -> None:
    """A change whose reply was lost may be applied, even if the next attempt definitely fails.

    A read has no such doubt, so it raises the latest error.
    """
    said = (OutcomeUnknown("the answer was lost"), *[NoLeader("no master leads")] * 100)
    for wanted, change in ((OutcomeUnknown, True), (NoLeader, False)):
        async with masters(in_turn(*said)) as (master,):
            async with AsyncClusterClient([master.address], timeout_s=2.0) as client:
                with pytest.raises(wanted):
                    await (client.nodes.remove("w1") if change else client.nodes.list())


async def test_consistency_level_is_sent_with_the_request() -> None:
    """A stale read is asked for as such; the default is linearizable."""
    async with masters(always(STATUS)) as (master,):
        async with AsyncClusterClient([master.address]) as client:
            await client.status(stale=True)
            await client.status()
    stale, default = (request.consistency for request in master.requests)
    assert stale == cluster_pb2.CONSISTENCY_STALE
    assert default == cluster_pb2.CONSISTENCY_LINEARIZABLE


def _events(*sequences: int) -> cluster_pb2.StreamEventsResponse:
    return cluster_pb2.StreamEventsResponse(events=[types_pb2.Event(sequence=sequence) for sequence in sequences])


async def test_followed_event_log_resumes_after_a_stream_failure() -> None:
    """A failed stream resumes after the last delivered event, without gaps or duplicates."""
    script = in_turn([_events(5, 6), NoLeader("stopping")], [_events(7), NoLeader("stopping")], [_events(8)])
    async with masters(script) as (master,):
        async with AsyncClusterClient([master.address]) as client:
            stream = client.events(follow=True)
            seen = [(await anext(stream)).sequence for _ in range(4)]
            await stream.aclose()
    assert seen == [5, 6, 7, 8]
    assert [(request.from_sequence, request.continues) for request in master.requests] == [
        (0, False),
        (7, True),
        (8, True),
    ]


async def test_idle_event_log_stream_survives_infrequent_failures(monkeypatch: pytest.MonkeyPatch) -> None:
    """The search for another master begins when the stream breaks, however long ago the last event was."""
    loop, hours = asyncio.get_running_loop(), [0]
    real_time = loop.time
    monkeypatch.setattr(loop, "time", lambda: real_time() + 3_600 * hours[0])

    script = in_turn(*([_events(sequence), NoLeader("stopping")] for sequence in range(1, 5)))
    async with masters(script) as (master,):
        async with AsyncClusterClient([master.address]) as client:
            stream = client.events(follow=True)
            for sequence in range(1, 5):
                assert (await anext(stream)).sequence == sequence
                hours[0] += 1
            await stream.aclose()


async def test_gap_in_the_event_log_raises_an_error() -> None:
    """A reader that fell behind gets an error after trying all masters, and no events from after the gap."""
    behind = Overloaded("this reader fell behind")
    async with masters(in_turn([_events(5), behind], [behind])) as (master,):
        async with AsyncClusterClient([master.address], timeout_s=0.3) as client:
            stream = client.events(follow=True)
            assert (await anext(stream)).sequence == 5
            with pytest.raises(Overloaded, match="fell behind"):
                await anext(stream)


async def test_event_log_ends_without_follow() -> None:
    """Without follow, the stream ends after the current events."""
    async with masters(always([_events(1, 2), _events(3)])) as (master,):
        async with AsyncClusterClient([master.address]) as client:
            assert [event.sequence async for event in client.events(latest=3)] == [1, 2, 3]


async def test_blocking_client_returns_the_same_results() -> None:
    """The synchronous client works from any thread and passes answers, errors and streams through."""
    async with masters(always(STATUS), always([_events(1, 2)])) as (status, event_log):

        def use() -> tuple[str, list[int]]:
            with ClusterClient([status.address]) as client, ClusterClient([event_log.address]) as reader:
                return client.status().leader_id, [event.sequence for event in reader.events()]

        assert await asyncio.to_thread(use) == ("m1", [1, 2])


def test_blocking_client_can_be_closed_unused_and_twice() -> None:
    """Closing what was never used starts nothing."""
    client = ClusterClient(["127.0.0.1:1"])
    client.close()
    client.close()


def test_a_client_needs_an_address() -> None:
    """No address is an InvalidRequest that says what is missing."""
    with pytest.raises(InvalidRequest, match="at least one master"):
        ClusterClient([])


def test_retry_backoff_grows_within_its_bounds() -> None:
    """Full jitter: each wait is between 0 and a bound that doubles up to WAIT_S_MAX."""
    backoff = Backoff(WAIT_S_FIRST, WAIT_S_MAX, random.Random(7))
    bound_s = WAIT_S_FIRST
    for _ in range(20):
        assert 0.0 <= backoff.next_s() <= bound_s
        bound_s = min(WAIT_S_MAX, 2 * bound_s)


def test_the_budget_bounds_the_retries_and_refills_with_time() -> None:
    """The budget allows a burst and then refills over time."""
    budget = RetryBudget()
    assert sum(budget.take(100.0) for _ in range(100)) == BUDGET_TOKENS
    assert not budget.take(100.1)
    assert budget.take(101.0)
    assert sum(budget.take(10_000.0) for _ in range(100)) == BUDGET_TOKENS


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (NotLeader(""), True),
        (NoLeader(""), True),
        (Overloaded(""), True),
        (Unreachable(""), True),
        (OutcomeUnknown(""), True),
        (TimedOut(""), True),
        (Refused(RefusalReason.STALE, ""), False),
        (InvalidRequest(""), False),
        (errors.CorruptData(""), False),
        (errors.CoordinatorError(""), False),
    ],
    ids=lambda value: type(value).__name__,
)
def test_only_transient_errors_are_retried(error: errors.CoordinatorError, expected: bool) -> None:
    """Only failures that waiting or another master can fix are retried."""
    assert may_retry(error) is expected


@pytest.mark.full
async def test_a_timeout_is_kept_when_the_last_attempt_is_definite() -> None:
    """A change whose first attempt may have been applied never ends with a definite error."""
    async with masters(in_turn(TimedOut("no answer"), *[NoLeader("none")] * 100)) as (master,):
        async with AsyncClusterClient([master.address], timeout_s=2.0) as client:
            with pytest.raises(errors.IndefiniteError):
                await client.nodes.remove("w1")
