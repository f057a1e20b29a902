"""Task ids, and what handlers and user tokens learn about other users."""

from contextlib import suppress
from typing import Any

import pytest

from coordinator.api.v1.catalog_pb2 import Catalog, TaskDefinition
from coordinator.api.v1.task_pb2 import TaskCredential, TaskSubmission
from coordinator.common.config.sections.tasks import TaskSettings
from coordinator.common.model.errors import Forbidden, TaskNotFound, UserSuspended
from coordinator.common.model.scope import Scope
from coordinator.fleet.tasks.model import new_task_id, parse_priority
from tests.support.apps.users import app
from tests.support.drivers.owner import POOL, Fleet
from worker_agent.tasks.owner.validation import priority_of
from worker_agent.tasks.owner.views import publish
from worker_agent.tasks.rpc.callers import Caller, Callers
from worker_agent.testing import AppTester


def test_a_task_id_depends_on_the_secret_and_the_parent() -> None:
    """A key always gives the same id, which neither an outsider nor the user's own submission can produce."""
    keyed = TaskSubmission(name="work", user="ann", idempotency_key="k")
    child = TaskSubmission(name="work", user="ann", idempotency_key="k", parent_id=f"{0:016x}-{0:024x}")
    unkeyed = TaskSubmission(name="work", user="ann", nonce="k")
    cases = [(keyed, b"a"), (keyed, b"a"), (keyed, b"b"), (child, b"a"), (unkeyed, b"a")]
    assert len({new_task_id(each, secret) for each, secret in cases}) == 4


def test_a_key_gives_a_new_id_after_each_erasure() -> None:
    """An old id must not lead to the new task."""
    keyed = TaskSubmission(name="work", user="ann", idempotency_key="k")
    assert len({new_task_id(keyed, b"a", generation) for generation in range(3)}) == 3


def test_a_wait_reason_does_not_count_other_users_tasks(fleet: Fleet) -> None:
    caller = Caller("token", "web", Scope("ann"))
    fleet.attach()
    fleet.submit(user="bob")
    task = publish(fleet.task(fleet.submit(user="ann")))
    assert "other tasks queued" in task.waiting_reason
    assert caller.redact(task).waiting_reason == f"no free slot in pool {POOL}"


def test_only_an_operator_reads_that_the_app_may_have_failed_to_load(fleet: Fleet) -> None:
    task = publish(fleet.task(fleet.submit(user="ann")))
    assert "the app may have failed to load, which `clusterctl status` shows" in task.waiting_reason
    for_user = Caller("token", "web", Scope("ann")).redact(task)
    assert for_user.waiting_reason == f"no instance in pool {POOL} offers work"


@pytest.mark.parametrize("fields", [{"is_committed": True}, {"schedule": "beat"}, {"caller_id": "a"}, {"id": "a"}])
def test_a_caller_cannot_pose_as_an_owner(fields: dict[str, Any]) -> None:
    """It would skip validation, hold up a schedule, or take another task's place."""
    with pytest.raises(Forbidden):
        Caller("token", "token/web").check_origin(TaskSubmission(**fields))


@pytest.mark.parametrize("limit", ["", "P0", "P1", "P3"])
@pytest.mark.parametrize("declared", ["", "P1", "P4"])
def test_a_user_token_may_lower_a_class_and_never_raise_it(declared: str, limit: str) -> None:
    """Whatever its limit, it can have exactly the class that it gets without asking, and those below."""
    definition = TaskDefinition(name="chat", priority=parse_priority(declared))
    catalog = Catalog(tasks={"chat": definition})
    caller = Caller("token", "token/web", Scope("ann", priority_max=limit))

    def class_for(wanted: str) -> int:
        submission = TaskSubmission(name="chat", user="ann", priority=parse_priority(wanted))
        caller.restrict(submission, catalog, TaskSettings())
        return priority_of(submission, definition.priority)

    granted = []
    for number in range(7):
        with suppress(Forbidden):
            granted.append(class_for(f"P{number}"))
    assert granted == list(range(class_for(""), parse_priority("P6") + 1))


async def test_a_suspension_ends_a_call_but_loses_no_webhook(fleet: Fleet) -> None:
    """A gateway follows a thread only for a call."""
    unused: Any = None
    callers = Callers(unused, unused, unused, unused)
    gateway = TaskCredential(is_webhook=True)
    submitter = await callers.identify(None, gateway, "SubmitTasks")
    subscriber = await callers.identify(None, gateway, "ReadThread")
    tenant = fleet.worker.owner.tenant("ann")
    subscriber.check_access(tenant)
    fleet.worker.owner.suspension.set_suspended(tenant, True)
    submitter.check_access(tenant)
    with pytest.raises(UserSuspended):
        subscriber.check_access(tenant)


async def test_the_tester_keeps_handlers_to_their_own_user() -> None:
    """AppTester refuses what a cluster would."""
    tester = AppTester(app)
    child, _ = await tester.run("delegate", user="bob")
    assert await tester.run("read", {"task_id": child}, user="bob") == "bob"
    with pytest.raises(TaskNotFound):
        await tester.run("read", {"task_id": child}, user="ann")
    for user in ("bob", ""):
        with pytest.raises(Forbidden, match="cross_user"):
            await tester.run("delegate", {"user": user}, user="ann")
    assert await tester.run("broadcast", {"user": "bob"}, user="ann") == "bob"
