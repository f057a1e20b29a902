"""Serial order, taken messages and interruptions."""

from __future__ import annotations

from copy import copy
from typing import Any

import pytest

from coordinator.common.model.errors import InvalidRequest
from coordinator.fleet.tasks.model import INTERRUPTIONS_MAX, ON_BUSY
from tests.support.drivers.owner import DAY_S, Fleet
from worker_agent.tasks.owner.queueing.messages import UNSTORED_OUTPUTS_MAX


class Line(Fleet):
    """A pool with a running turn of Ann."""

    def __init__(self, **fields: Any) -> None:
        super().__init__()
        self.attach(slots=5)
        self.taker = self.chat(**fields)

    def chat(self, **fields: Any) -> str:
        return self.submit("chat", user="ann", **fields)

    def take(self) -> list[str]:
        return [each.id for each in self.assigned[0].ask(take={"room": 10}).tasks]

    def interrupt(self) -> bool:
        return self.chat(on_busy=ON_BUSY["interrupt"]) == self.assigned[0].news.interruption.message_id


def test_serial_order_survives_retries_and_a_slower_clock() -> None:
    """A retry keeps the head of the line, and a delayed task does not block it."""
    line = Line()
    line.chat(delay_s=1000)
    tasks = [line.taker, line.chat(), line.chat()]
    line.finish("FAILED")
    line.clock.step_wall(-3)
    line.failover()
    tasks.append(line.chat())
    assert line.taker in line.reason(tasks[1])
    line.wait(5)
    assert [(len(line.assigned), line.finish()) for _ in tasks] == [(1, task) for task in tasks]


def test_a_name_that_moves_to_another_pool_keeps_its_order_and_its_keys() -> None:
    """Its queued tasks move with it."""
    line = Line(idempotency_key="k")
    queued, line.catalog = line.chat(), copy(line.catalog)
    line.catalog.tasks["chat"].pool = "new"
    line.deploy()
    line.attach("w2", slots=5, pool="new")
    tasks = [line.chat(idempotency_key="k"), queued, line.chat()]
    assert [(len(line.assigned), line.finish()) for _ in tasks] == [(1, task) for task in tasks]
    assert list(map(line.holder, tasks)) == ["w1", "w2", "w2"]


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
    first = line.chat(priority="P0")
    line.take()
    line.assigned[0].write(outputs=[{"kind": "output"}] * 3)
    line.wait(301)
    second = line.chat()
    line.failover()
    assert line.states(first) == "taken"
    line.finish("REJECTED")
    assert line.states(first, second) == "running waiting"
    assert (line.task(first).taker_id, line.task(first).output_offset) == ("", 4 + UNSTORED_OUTPUTS_MAX)


@pytest.mark.parametrize("is_committed", [True, False])
def test_cancelling_a_taken_message_takes_effect_only_if_it_returns(is_committed: bool) -> None:
    """The turn may already have acted on it."""
    line = Line()
    message = line.chat()
    taken = line.take()
    line.cancel(message)
    assert line.states(message) == "taken"
    line.finish(result="7", write={"changes": {"taken": taken * is_committed}})
    assert (line.states(message), line.task(message).result) == (
        ("succeeded", "7") if is_committed else ("cancelled", "")
    )


def test_a_committed_message_shares_its_takers_failure() -> None:
    """Until then it does not hold up the line."""
    line = Line()
    message = line.chat()
    line.assigned[0].write(changes={"taken": line.take()})
    following = line.chat()
    line.finish("REJECTED", error="boom")
    assert line.states(message, following) == "failed running"
    assert line.task(message).error == f"task {line.taker}, which took it, failed: boom"


def test_a_taker_is_kept_for_as_long_as_a_message_shows_its_result() -> None:
    """Both are deleted in the end."""
    line = Line()
    message = line.chat()
    line.finish(result="7", write={"changes": {"taken": line.take()}})
    line.sweep(DAY_S)
    assert line.states(line.taker, message) == "succeeded gone"
    line.sweep(1)
    assert not line.worker.rows.users("", 1)


def test_a_commit_cannot_take_what_was_not_reserved() -> None:
    """An instance could otherwise end any task whose id it knows."""
    line = Line()
    others = [line.chat(), line.submit("chat", user="bob")]
    line.finish(write={"changes": {"taken": others}})
    assert line.states(*others) == "running running"


def test_an_interruption_survives_a_failover_and_is_limited() -> None:
    """Interrupted attempts are not failures."""
    line = Line()
    assert line.interrupt()
    line.assigned[0].news.Clear()
    line.failover()
    assert line.assigned[0].news.interruption.message_id
    for count in range(1, INTERRUPTIONS_MAX + 1):
        assert line.finish("INTERRUPTED") == line.taker
        assert line.interrupt() == (count < INTERRUPTIONS_MAX)
    assert line.task(line.taker).failures == 0


def test_a_turn_that_steps_aside_follows_the_messages_that_were_waiting() -> None:
    """Later messages stay behind it."""
    line = Line()
    waiting = line.chat()
    line.finish("INTERRUPTED", steps_aside=True)
    later = line.chat()
    assert [line.finish() for _ in range(3)] == [waiting, line.taker, later]


@pytest.mark.parametrize("name", ["work", "line"])
def test_only_a_serial_task_can_interrupt(fleet: Fleet, name: str) -> None:
    """The option is refused, not ignored."""
    with pytest.raises(InvalidRequest, match="cannot interrupt"):
        fleet.submit(name, user="ann", on_busy=ON_BUSY["interrupt"])


def test_serial_order_holds_across_classes_and_cancellations() -> None:
    """A cancelled task holds up nobody, and other users do not wait."""
    line = Line()
    cancelled, *tasks = line.chat(), line.chat(priority="P4"), line.chat(priority="P0")
    other = line.submit("chat", user="bob")
    assert line.assigned[1].finish() == other
    line.cancel(cancelled)
    line.finish("FAILED")
    line.wait(2)
    assert [(len(line.assigned), line.finish()) for _ in range(3)] == [(1, each) for each in (line.taker, *tasks)]
