"""Append batching: a single caller is not delayed, concurrent callers share a batch, and every wait is bounded."""

from __future__ import annotations

from coordinator.core.raft.protocol.batching import (
    BURST_GAP_S,
    BURST_S_MAX,
    COMMIT_WAIT_S_MAX,
    LINGER_S,
    ProposalBatcher,
)

NOW_S = 100.0
INSTANT_S = 1e-6


def batcher_with(queued: int) -> ProposalBatcher:
    batcher = ProposalBatcher()
    batcher.queued = queued
    return batcher


def after_a_crowd(callers: int) -> ProposalBatcher:
    """Return a batcher that saw `callers` concurrent callers, has committed up to index 10, and has an empty queue."""
    batcher = batcher_with(1)
    batcher.appended(1, NOW_S - 0.002)
    batcher.queued = callers - 1
    batcher.should_wait(1, NOW_S - 0.001)
    batcher.queued = callers
    batcher.appended(10, NOW_S - 0.001)
    batcher.should_wait(10, NOW_S)
    return batcher


def test_the_first_command_is_appended_at_once() -> None:
    """No batch is in flight, so there is nothing to wait for."""
    assert not batcher_with(1).should_wait(0, NOW_S)


def test_a_lone_caller_never_waits() -> None:
    """A sequential caller proposes after its previous command commits, so there is nothing to wait for."""
    batcher = ProposalBatcher()
    for index in range(1, 6):
        batcher.queued += 1
        assert not batcher.should_wait(index - 1, NOW_S + index)
        batcher.appended(index, NOW_S + index)
        # The step that commits it finds an empty queue.
        batcher.should_wait(index, NOW_S + index + 0.001)


def test_commands_queue_while_a_batch_is_in_flight() -> None:
    """A command is held until the batch in flight commits, for at most COMMIT_WAIT_S_MAX."""
    batcher = batcher_with(1)
    batcher.appended(1, NOW_S)
    batcher.queued += 1
    assert batcher.should_wait(0, NOW_S + INSTANT_S)
    assert not batcher.should_wait(0, NOW_S + COMMIT_WAIT_S_MAX)


def test_next_batch_waits_for_the_observed_concurrency() -> None:
    """Two callers were answered and three are queued, so the batcher expects five."""
    batcher = batcher_with(2)
    batcher.appended(2, NOW_S)
    batcher.queued = 3
    assert batcher.should_wait(2, NOW_S + 0.001)
    batcher.queued += 1
    assert batcher.should_wait(2, NOW_S + 0.001)
    batcher.queued += 1
    assert not batcher.should_wait(2, NOW_S + 0.001)


def test_callers_that_do_not_come_back_are_not_waited_for() -> None:
    """The wait ends LINGER_S after the commit, and the next batch expects only the callers that were seen."""
    batcher = batcher_with(8)
    batcher.appended(8, NOW_S)
    batcher.queued = 1
    committed_s = NOW_S + 0.001
    assert batcher.should_wait(8, committed_s)
    assert batcher.should_wait(8, committed_s + LINGER_S - INSTANT_S)
    assert not batcher.should_wait(8, committed_s + LINGER_S)
    batcher.appended(9, committed_s + LINGER_S)
    assert batcher.queued == 0
    batcher.queued = 1
    assert batcher.should_wait(9, NOW_S + 1.0)
    batcher.queued = 2
    assert not batcher.should_wait(9, NOW_S + 1.0)


def test_batcher_expects_callers_of_the_committed_batch_to_return() -> None:
    """When all callers were in the committed batch, the first one to return waits for the others."""
    batcher = after_a_crowd(5)
    batcher.queued = 1
    assert batcher.should_wait(10, NOW_S)
    batcher.queued = 5
    assert not batcher.should_wait(10, NOW_S)


def test_last_remaining_caller_is_delayed_only_once() -> None:
    """After one batch without other callers, the remaining caller is no longer delayed."""
    batcher = after_a_crowd(5)
    batcher.queued = 1
    assert batcher.should_wait(10, NOW_S + LINGER_S - INSTANT_S)
    late_s = NOW_S + LINGER_S
    assert not batcher.should_wait(10, late_s)
    batcher.appended(11, late_s)
    batcher.should_wait(11, late_s + 0.001)
    batcher.queued = 1
    assert not batcher.should_wait(11, late_s + 0.001)


def test_calls_that_come_close_together_are_waited_for() -> None:
    """Waiting continues while calls arrive within BURST_GAP_S of each other, up to BURST_S_MAX."""
    batcher = batcher_with(50)
    batcher.appended(50, NOW_S)
    batcher.queued = 1
    committed_s = now_s = NOW_S + 0.001
    while now_s < committed_s + BURST_S_MAX - BURST_GAP_S:
        assert batcher.should_wait(50, now_s)
        now_s += BURST_GAP_S / 2
        batcher.proposed(now_s)
    assert not batcher.should_wait(50, committed_s + BURST_S_MAX)


def test_urgent_command_is_appended_immediately() -> None:
    """An urgent command is appended at once with everything queued; the next command waits again."""
    batcher = batcher_with(4)
    batcher.appended(4, NOW_S)
    batcher.queued = 1
    assert batcher.should_wait(0, NOW_S + INSTANT_S)
    batcher.queued = 2
    batcher.is_urgent = True
    assert not batcher.should_wait(0, NOW_S + INSTANT_S)
    batcher.paused_until_s = NOW_S + 1.0
    assert batcher.should_wait(0, NOW_S + INSTANT_S), "another master is to take over with the whole log"
    batcher.paused_until_s = 0.0
    batcher.appended(6, NOW_S + INSTANT_S)
    batcher.queued = 1
    assert batcher.should_wait(4, NOW_S + 2 * INSTANT_S)


def test_urgent_command_does_not_count_as_a_caller() -> None:
    """The leader's own command does not count as a caller, so the next one is appended as soon as it commits."""
    batcher = batcher_with(1)
    batcher.is_urgent = True
    batcher.appended(1, NOW_S)
    batcher.queued = 1
    assert batcher.should_wait(0, NOW_S + INSTANT_S), "its batch is on its way"
    assert not batcher.should_wait(1, NOW_S + 0.001)


def test_new_term_resets_the_batcher() -> None:
    """A leader deposed with a batch in flight appends its first command at once after re-election."""
    batcher = batcher_with(4)
    batcher.appended(50, NOW_S)
    batcher.queued = 1
    # Its log was replaced by a shorter one, so the batch's index is never reached.
    assert not batcher.should_wait(40, NOW_S + 2.0)
