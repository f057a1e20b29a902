"""Which user ids tokens, tasks and writes accept."""

import pytest

from coordinator.api.v1.state_pb2 import Mutation, WriteRequest
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.scope import Scope
from coordinator.features.quotas.policy import QuotaRules, Rule, Subject
from worker_agent import App
from worker_agent.channels.directory import directory_user
from worker_agent.data.state.writes import check_write
from worker_agent.runtime.replay.identity import digest
from worker_agent.testing import AppTester

app = App()


@app.task
async def nothing() -> None:
    pass


@pytest.mark.parametrize("user", ["ann ", " ann", "ann\n", "ann\xa0", "a\0nn", "a\x1b[2Knn", "\u202enna"])
async def test_an_id_that_looks_like_another_is_refused(user: str) -> None:
    problem = "white space at an end or a control character"
    with pytest.raises(InvalidRequest, match=problem):
        Scope.parse(user)
    with pytest.raises(InvalidRequest, match=problem):
        check_write(WriteRequest(user=user, mutations=[Mutation(key="name", put=b"Ann")]))
    async with AppTester(app) as tester:
        with pytest.raises(InvalidRequest, match=problem):
            await tester.run("nothing", user=user)


@pytest.mark.parametrize(
    "user", [directory_user("+15550100"), "channels.email.poll", f"channels.email.sender.{digest('ann@example.com')}"]
)
async def test_a_system_user_has_no_quota_and_no_token(user: str) -> None:
    rules = QuotaRules([Rule(Subject("user"), limits=(("submissions_per_min", 20),))])
    assert rules.is_limited(("submissions",), "ann", "w1")
    assert not rules.is_limited(("submissions",), user, "w1")
    with pytest.raises(InvalidRequest, match="reserved"):
        Scope.parse(user)
    async with AppTester(app) as tester:
        with pytest.raises(InvalidRequest, match="reserved"):
            await tester.run("nothing", user=user)


@pytest.mark.parametrize("user", ["Ann Lee", "auth0|5f7c", "channels.tv@example.com", "Zoë", "a\u200cb"])
def test_ordinary_ids_are_accepted(user: str) -> None:
    assert Scope.parse(user).user == user
