"""Pipelines and their back pressure. The second stage of `line` has a buffer of two."""

from __future__ import annotations

from tests.support.drivers.owner import DAY_S, Fleet


def test_a_full_stage_stops_the_stage_before_it(fleet: Fleet) -> None:
    """Items wait upstream, can be cancelled there, and continue in order after a failover."""
    fleet.attach(names=("work",))
    items = [fleet.submit("line", user="ann") for _ in range(4)]
    for number in range(2):
        fleet.finish(result=str(number))
    assert not fleet.assigned
    assert fleet.reason(items[2]).startswith("back pressure")
    fleet.cancel(items[2])
    fleet.failover()
    fleet.attach("w2", names=("second",))
    for number in range(2):
        attempt = next(each for each in fleet.assigned if each.assignment.name == "second")
        assert attempt.assignment.arguments == f'{{"n":{number}}}'
        attempt.finish()
    assert fleet.states(*items) == "succeeded succeeded cancelled running"


def test_blocked_items_in_the_next_stage_hold_back_only_their_user(fleet: Fleet) -> None:
    """That user's items continue once the blocked one has run."""
    fleet.attach()
    first = fleet.submit("line", user="ann")
    fleet.finish()
    fleet.finish("FAILED", retry_after_s=60)
    held, other = fleet.submit("line", user="ann"), fleet.submit("line", user="bob")
    fleet.finish(), fleet.finish()
    assert fleet.states(held, other) == "waiting succeeded"
    assert "long line" in fleet.reason(held)
    fleet.wait(61)
    while fleet.assigned:
        fleet.finish()
    assert fleet.states(first, held) == "succeeded succeeded"


def test_an_item_can_await_a_later_item_of_its_own_user(fleet: Fleet) -> None:
    """A waiter uses no room in its stage, or the later one could never get there."""
    fleet.attach()
    waiter = fleet.submit("line", user="ann")
    fleet.finish()
    child = fleet.assigned[0].child("line")
    fleet.assigned[0].suspend(children=[child])
    for _ in range(3):
        fleet.finish()
    assert fleet.states(waiter, child) == "succeeded succeeded"


def test_an_item_keeps_its_signals_and_is_deleted_as_a_whole(fleet: Fleet) -> None:
    """The time to live starts with the end of its last stage."""
    fleet.attach()
    item = fleet.submit("line", user="ann")
    fleet.signal(item, "go")
    fleet.finish()
    assert fleet.assigned[0].news.signals[0].name == "go"
    fleet.assigned[0].suspend(2 * DAY_S)
    fleet.sweep(2 * DAY_S)
    assert fleet.states(item) == "running"
    fleet.finish()
    fleet.sweep(DAY_S)
    assert not fleet.worker.rows.users("", 1)


def test_the_callers_limits_apply_to_every_stage(fleet: Fleet) -> None:
    """A caller who forbids retries gets none in later stages either."""
    fleet.attach()
    item = fleet.submit("line", attempts_max=1, timeout_s=77)
    fleet.finish()
    assert (fleet.assigned[0].assignment.name, fleet.assigned[0].assignment.timeout_s) == ("second", 77)
    fleet.finish("FAILED")
    assert fleet.states(item) == "failed"
