"""The dispatcher's decisions about taken messages and interruptions, and what a grant may write for them."""

from __future__ import annotations

from functools import partial

import pytest
from worker_agent.tasks.dispatcher.decisions import messages
from worker_agent.tasks.journal.layout import Address
from worker_agent.tasks.journal.taken import taken_rows

from coordinator.api.v1.dispatch_pb2 import ExecutorFrame
from coordinator.api.v1.journal_pb2 import JournalHead
from coordinator.api.v1.state_pb2 import WriteRequest
from coordinator.api.v1.task_pb2 import TakePendingRequest, Task
from coordinator.common.model.errors import Forbidden, InvalidRequest
from coordinator.features.tasks.model import INTERRUPTIONS_MAX, ON_BUSY
from tests.support.drivers.dispatch_machine import MachineDriver
from tests.support.drivers.dispatcher import CATALOG, PARTITION, LocalPool, hello, submission
from tests.support.fakes.grants import make_grants
from worker_agent.tasks.owner.admission import admit
from worker_agent.tasks.owner.lifecycle import CANCELLED, FAILED, RUNNING, SUCCEEDED, TAKEN, WAITING
from worker_agent.tasks.state_access import check_access


class Line(MachineDriver):
    """A pool with a running turn of Ann."""

    def __init__(self, **fields: float) -> None:
        super().__init__()
        self.attach(slots=5)
        self.taker = self.chat(**fields)

    def chat(self, **fields: float) -> str:
        return self.submit("chat", "", user="ann", **fields)

    def take(self) -> list[str]:
        request = TakePendingRequest(attempt=self.stored[self.taker].attempts[-1].number, room=10)
        ids = messages.candidate_ids(self.machine.table, self.taker, request)
        taken = self.turn(partial(messages.take, self.machine.table, self.taker, request), *ids)
        return [each.id for each in taken or ()]

    def check(self, task_id: str, head: JournalHead, taker: JournalHead, was_released: bool = True) -> int:
        table, now_ms = self.machine.table, self.clock.wall_ms()
        self.turn(partial(messages.on_checked, table, task_id, head, taker, now_ms, was_released=was_released))
        return self.stored[task_id].state

    def interrupt(self) -> bool:
        task = admit(submission("chat", user="ann"), PARTITION, CATALOG, self.settings, self.clock.wall_ms())
        self.turn(partial(self.machine.submit, task, interrupts=True))
        return bool(self.last.frames["w1"].interruptions)


def test_a_turn_takes_only_its_users_due_messages() -> None:
    """A deadline that the turn could outlast keeps a message, and those behind it, in the queue."""
    line = Line(deadline_s=60)
    plain, later = line.chat(), line.chat(deadline_s=61)
    line.chat(delay_s=5)
    line.submit("chat", user="bob")
    line.submit("work", user="ann")
    line.chat(deadline_s=30)
    line.chat()
    assert line.take() == line.take() == [plain, later]
    assert line.taker in line.reason(plain)


def test_a_message_returns_to_its_place_after_a_failover_and_its_time_to_live() -> None:
    """It does not expire while it is taken, and does not return while its taker can still commit."""
    line = Line()
    first = line.chat()
    line.take()
    for _ in range(800):
        line.send("w1", ExecutorFrame())
        line.wait(5)
    second = line.chat()
    line.restart()
    assert first in line.last.checks
    assert line.check(first, JournalHead(), JournalHead()) == TAKEN
    line.attach()  # It no longer holds the attempt.
    line.assigned.pop(0)
    line.finish("REJECTED")
    assert line.stored[second].state == WAITING
    assert line.check(first, JournalHead(), JournalHead(outputs=3)) == RUNNING
    assert (line.stored[first].taker_id, line.stored[first].output_offset) == ("", 4)


def test_a_check_that_began_before_the_takers_commit_does_not_give_the_message_back() -> None:
    """It would run as a task of its own, and its caller would get the result without the output."""
    line = Line()
    message = line.chat()
    line.take()
    was_released = messages.is_released(line.machine.table, message)
    line.finish("SUCCEEDED")
    assert line.check(message, JournalHead(), JournalHead(outputs=1), was_released) == TAKEN
    assert line.check(message, JournalHead(state=SUCCEEDED, taker_id=line.taker), JournalHead(outputs=1)) == SUCCEEDED
    assert (line.stored[message].taker_id, line.stored[message].outputs) == (line.taker, 1)


@pytest.mark.parametrize("is_committed", [True, False])
def test_cancelling_a_taken_message_takes_effect_only_if_it_returns(is_committed: bool) -> None:
    """The turn may already have acted on it."""
    line = Line()
    message = line.chat()
    line.take()
    assert line.turn(partial(line.machine.cancel, message)).state == TAKEN
    line.finish("SUCCEEDED" if is_committed else "REJECTED")
    head = JournalHead(state=SUCCEEDED, taker_id=line.taker) if is_committed else JournalHead()
    assert line.check(message, head, JournalHead()) == (SUCCEEDED if is_committed else CANCELLED)


def test_a_committed_message_shares_its_takers_failure() -> None:
    """Until then it does not hold up the line."""
    line = Line()
    message = line.chat()
    line.take()
    following, head = line.chat(), JournalHead(state=TAKEN, taker_id=line.taker)
    assert line.check(message, head, JournalHead(token="t")) == TAKEN
    line.finish("REJECTED")
    assert line.stored[following].state == RUNNING
    assert line.check(message, head, JournalHead(token="t", state=FAILED, error="boom")) == FAILED
    assert line.stored[message].error == f"task {line.taker}, which took it, failed: boom"


def test_an_interruption_survives_a_failover_and_is_limited() -> None:
    """Interrupted attempts are not failures."""
    line = Line()
    assert line.interrupt()
    line.restart()
    frame = hello("w1", 5)
    frame.hello.held.add(task_id=line.taker, attempt=1)
    line.send("w1", frame)
    assert line.last.frames["w1"].interruptions
    for count in range(1, INTERRUPTIONS_MAX + 1):
        assert line.finish("INTERRUPTED") == line.taker
        assert line.interrupt() == (count < INTERRUPTIONS_MAX)
    assert line.stored[line.taker].failures == 0


def test_a_turn_that_steps_aside_follows_the_messages_that_were_waiting() -> None:
    """Later messages stay behind it."""
    line = Line()
    waiting = line.chat()
    line.finish("INTERRUPTED", steps_aside=True)
    later = line.chat()
    assert [line.finish() for _ in range(3)] == [waiting, line.taker, later]


@pytest.mark.parametrize("name", ["work", "line"])
def test_only_a_serial_task_can_interrupt(name: str) -> None:
    """The option is refused, not ignored."""
    with pytest.raises(InvalidRequest, match="cannot interrupt"):
        MachineDriver().submit(name, user="ann", on_busy=ON_BUSY["interrupt"])


def test_a_grant_can_only_mark_new_journals_of_its_user_and_partition_as_taken() -> None:
    """It cannot replace a journal, forge a result, or name another taker."""
    pool, taker, message = LocalPool(), submission().id, submission().id
    grants = make_grants(pool.journals.clock)

    def request(user: str = "ann", taker_id: str = taker, message_id: str = message) -> WriteRequest:
        rows = taken_rows(pool.journals, Address(user, taker_id), [message_id])
        return WriteRequest(user=user, mutations=rows, grant=grants.issue(taker, Task(user="ann"), "w1"))

    check_access(grants, request(), "w1")
    replacing, forging = request(), request()
    replacing.mutations[0].ClearField("expected_version")
    forging.mutations[0].put += JournalHead(state=SUCCEEDED, result="1").SerializeToString()
    foreign = request(message_id=message.replace("default", "other"))
    for refused in (replacing, forging, foreign, request(user="bob"), request(taker_id=submission().id)):
        with pytest.raises(Forbidden):
            check_access(grants, refused, "w1")
