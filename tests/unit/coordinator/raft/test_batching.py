"""When a leader appends: a lone caller's command at once, those of many callers together, and none ever late."""

from __future__ import annotations

from coordinator.raft.protocol.batching import BURST_GAP_S, BURST_S_MAX, COMMIT_WAIT_S_MAX, LINGER_S, Batcher

NOW_S = 100.0
INSTANT_S = 1e-6


def batcher_with(queued: int) -> Batcher:
    batcher = Batcher()
    batcher.queued = queued
    return batcher


def after_a_crowd(callers: int) -> Batcher:
    """So many were seen at once, in two batches; the second, of entries up to 10, is committed and nobody is back."""
    batcher = batcher_with(1)
    batcher.appended(1, NOW_S - 0.002)
    batcher.queued = callers - 1
    batcher.should_wait(1, NOW_S - 0.001)
    batcher.queued = callers
    batcher.appended(10, NOW_S - 0.001)
    batcher.should_wait(10, NOW_S)
    return batcher


def test_the_first_command_is_appended_at_once() -> None:
    """Nothing is on its way, so there is nothing to wait for."""
    assert not batcher_with(1).should_wait(0, NOW_S)


def test_a_lone_caller_never_waits() -> None:
    """Its next command comes when the one before is committed, and finds nothing to wait for."""
    batcher = Batcher()
    for index in range(1, 6):
        batcher.queued += 1
        assert not batcher.should_wait(index - 1, NOW_S + index)
        batcher.appended(index, NOW_S + index)
        # The step that commits it finds an empty queue.
        batcher.should_wait(index, NOW_S + index + 0.001)


def test_commands_queue_while_a_batch_is_in_flight() -> None:
    """What is proposed before the commit is held, and not longer than COMMIT_WAIT_S_MAX where no commit comes."""
    batcher = batcher_with(1)
    batcher.appended(1, NOW_S)
    batcher.queued += 1
    assert batcher.should_wait(0, NOW_S + INSTANT_S)
    assert not batcher.should_wait(0, NOW_S + COMMIT_WAIT_S_MAX)


def test_the_next_batch_waits_for_as_many_as_were_seen_at_once() -> None:
    """Two got their answer and three wait already: five may be expected."""
    batcher = batcher_with(2)
    batcher.appended(2, NOW_S)
    batcher.queued = 3
    assert batcher.should_wait(2, NOW_S + 0.001)
    batcher.queued += 1
    assert batcher.should_wait(2, NOW_S + 0.001)
    batcher.queued += 1
    assert not batcher.should_wait(2, NOW_S + 0.001)


def test_callers_that_do_not_come_back_are_not_waited_for() -> None:
    """The wait ends LINGER_S after the commit, and the batch after it expects only who was there."""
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


def test_callers_who_are_answered_all_at_once_are_expected_again() -> None:
    """Nothing is queued when their batch is committed, as all of them were in it; the first to be back is not alone."""
    batcher = after_a_crowd(5)
    batcher.queued = 1
    assert batcher.should_wait(10, NOW_S)
    batcher.queued = 5
    assert not batcher.should_wait(10, NOW_S)


def test_a_caller_who_is_left_alone_waits_once() -> None:
    """After a batch that its company did not come for it is taken for a lone one."""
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
    """Both waits go on while each call follows the one before within BURST_GAP_S, to BURST_S_MAX."""
    batcher = batcher_with(50)
    batcher.appended(50, NOW_S)
    batcher.queued = 1
    committed_s = now_s = NOW_S + 0.001
    while now_s < committed_s + BURST_S_MAX - BURST_GAP_S:
        assert batcher.should_wait(50, now_s)
        now_s += BURST_GAP_S / 2
        batcher.proposed(now_s)
    assert not batcher.should_wait(50, committed_s + BURST_S_MAX)


def test_an_urgent_command_waits_for_nobody() -> None:
    """Neither for a batch on its way nor for company; what is queued goes with it, and the next one waits again."""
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


def test_a_lone_caller_does_not_wait_for_what_was_urgent() -> None:
    """The leader's own command is no caller who comes back: whoever came behind it goes as soon as it is committed."""
    batcher = batcher_with(1)
    batcher.is_urgent = True
    batcher.appended(1, NOW_S)
    batcher.queued = 1
    assert batcher.should_wait(0, NOW_S + INSTANT_S), "its batch is on its way"
    assert not batcher.should_wait(1, NOW_S + 0.001)


def test_a_new_term_owes_nothing_to_the_one_before() -> None:
    """A leader that was deposed with a batch on its way, and leads again, appends its first command without a wait."""
    batcher = batcher_with(4)
    batcher.appended(50, NOW_S)
    batcher.queued = 1
    # A shorter log took the place of its own: the batch's index is never reached.
    assert not batcher.should_wait(40, NOW_S + 2.0)
