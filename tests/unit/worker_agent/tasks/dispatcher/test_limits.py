"""The rules that keep a ready task from a free slot only delay it, and affect no other task."""

from tests.support.drivers.owner import POOL, Fleet


def test_a_hold_delays_every_class() -> None:
    """Not even P0 starts until the operator resumes a restored cluster."""
    fleet = Fleet()
    fleet.attach(slots=2)
    dispatcher = fleet.worker.node.dispatcher
    dispatcher.set_on_hold(True)
    tasks = [fleet.submit(priority="P0"), fleet.submit()]
    assert not fleet.assigned
    dispatcher.set_on_hold(False)
    fleet.wait(1)
    assert [each.task_id for each in fleet.assigned] == tasks


def test_the_background_rate_delays_no_other_class() -> None:
    """Not even P5 waits for it."""
    fleet = Fleet(background_per_s=1)
    fleet.attach(slots=10)
    fleet.submit(priority="P6")
    assert fleet.states(fleet.submit(priority="P6"), fleet.submit(priority="P5")) == "waiting running"


def test_every_p0_task_of_a_user_may_ask_for_a_kept_slot() -> None:
    """In other classes, only the user's first task may."""
    fleet = Fleet()
    for priority in ("P0", "P0", "P1", "P1"):
        fleet.submit(user="ann", priority=priority)
    pool = fleet.worker.node.dispatcher.pool(POOL)
    assert [pool.limits.count_first_tasks(lane) for lane in pool.ready.lanes.values()] == [2, 1]


def test_the_reserve_for_p0_leaves_the_other_classes_one_slot() -> None:
    """A pool may have shrunk below its reserve."""
    fleet = Fleet(reserved_slots=5)
    fleet.attach(slots=3)
    assert fleet.states(fleet.submit(), fleet.submit()) == "running waiting"


def test_p0_fills_the_dedicated_instances_first() -> None:
    """The other classes cannot use those."""
    fleet = Fleet()
    fleet.attach("shared", slots=10)
    fleet.attach("voice", slots=10, is_dedicated=True)
    holders = [fleet.holder(fleet.submit(priority="P0")) for _ in range(11)]
    assert holders == 10 * ["voice"] + ["shared"]


def test_dedicated_instances_count_towards_the_reserve() -> None:
    """Only the rest of it is taken from the other classes."""
    fleet = Fleet(reserved_slots=2)
    fleet.attach("voice", slots=1, is_dedicated=True)
    fleet.attach("shared", slots=3)
    assert fleet.states(fleet.submit(), fleet.submit(), fleet.submit()) == "running running waiting"


def test_p0_may_take_a_kept_slot_although_its_user_is_busy() -> None:
    """A task of any other class may not."""
    fleet = Fleet()
    fleet.attach(slots=1)
    for priority in ("P2", "P0", "P1"):
        fleet.submit(user="ann", priority=priority)
    pool = fleet.worker.node.dispatcher.pool(POOL)
    assert [pool.limits.is_additional(lane.head) for lane in pool.ready.lanes.values()] == [False, True]
