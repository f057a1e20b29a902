"""Task ids, and what handlers and user tokens learn about other users."""

import pytest

from coordinator.api.v1.task_pb2 import Task, TaskSubmission
from coordinator.common.model.errors import Forbidden, TaskNotFound
from coordinator.common.model.scope import Scope
from coordinator.features.tasks.model import new_task_id
from tests.support.apps.users import app
from tests.support.drivers.dispatcher import LocalPool, hello, submission
from worker_agent.sdk.testing import AppTester
from worker_agent.tasks.rpc import queries
from worker_agent.tasks.rpc.callers import Caller


def test_a_task_id_depends_on_the_secret_and_the_parent() -> None:
    """A key always gives the same id, which neither an outsider nor the user's own submission can produce."""
    keyed = TaskSubmission(name="work", user="ann", idempotency_key="k")
    child = TaskSubmission(name="work", user="ann", idempotency_key="k", parent_id="p")
    unkeyed = TaskSubmission(name="work", user="ann", nonce="k")
    cases = [(keyed, b"a"), (keyed, b"a"), (keyed, b"b"), (child, b"a"), (unkeyed, b"a")]
    assert len({new_task_id(each, "pool.0", secret) for each, secret in cases}) == 4


async def test_a_wait_reason_does_not_count_other_users_tasks() -> None:
    """The redaction matches the dispatcher's real wording."""
    async with LocalPool() as pool:
        dispatcher, caller = await pool.dispatcher(), Caller("token", "web", Scope("ann"))
        dispatcher.attach(hello("w1", slots=0))
        task = await queries.get_task(dispatcher, (await pool.submit(submission(user="ann"))).id)
        assert "other tasks queued" in task.waiting_reason
        assert caller.redact(task).waiting_reason == f"no free slot in pool {task.pool}"
        assert caller.redact(Task(waiting_reason="it awaits the result of task x")).waiting_reason.endswith("result")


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
