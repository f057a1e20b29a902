"""What becomes of the attempts in a blocked process."""

from dataclasses import dataclass

from coordinator.api.v1.dispatch_pb2 import AttemptResult
from coordinator.api.v1.journal_pb2 import CrashGroup
from coordinator.api.v1.task_pb2 import ATTEMPT_OUTCOME_CRASHED, ATTEMPT_OUTCOME_RELEASED
from worker_agent.common.protocol.log_pipe import LogReader, Notice
from worker_agent.tasks.executor.processes.blocking import has_bystanders, result_of_block


@dataclass(eq=False)
class Attempt:
    name: str = "chat"
    user: str = "ann"
    is_isolated: bool = False
    is_resident: bool = False


def test_a_task_that_holds_up_nobody_may_finish() -> None:
    """Its own resident does not count, but another user's does."""
    holder = Attempt()
    assert not has_bystanders([holder], [holder])
    assert not has_bystanders([Attempt(is_isolated=True)], [])
    assert not has_bystanders([holder, Attempt(is_resident=True)], [holder])
    assert has_bystanders([holder, Attempt(user="bob", is_resident=True)], [holder])


def test_only_suspects_are_kept_apart() -> None:
    """The holder runs alone, its namesakes in groups, and other tasks as before."""
    crash = AttemptResult(outcome=ATTEMPT_OUTCOME_CRASHED, crash_group=CrashGroup(id="a", size=5))
    holder = Attempt()
    assert result_of_block(crash, holder, [holder]).crash_group.size == 1
    assert result_of_block(crash, Attempt(), [holder]) == crash
    assert result_of_block(crash, Attempt("mail"), [holder]).outcome == ATTEMPT_OUTCOME_RELEASED
    assert result_of_block(crash, Attempt("mail"), []) == crash


def test_a_lone_task_is_not_blamed_for_other_code() -> None:
    """A loop of a startup hook may be the cause, so the task moves at no cost."""
    attempt = Attempt()
    assert has_bystanders([attempt], [])
    assert result_of_block(AttemptResult(outcome=ATTEMPT_OUTCOME_CRASHED), attempt, []).crash_group.size == 1


def test_a_printed_number_is_no_notice() -> None:
    """Both come through the same pipe."""
    (printed, notice), _other = LogReader().feed(b'\0log[7, 0, "1"]\n\0log[7, 0, 1]\n')
    assert printed.text == "1"
    assert notice.text is Notice.HOLDS_LOOP
