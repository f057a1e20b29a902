"""Which user ids tokens, tasks and writes accept."""

import pytest

from coordinator.api.v1.state_pb2 import Mutation, WriteRequest
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.scope import Scope
from worker_agent import App
from worker_agent.data.state.writes import check_write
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


@pytest.mark.parametrize("user", ["Ann Lee", "auth0|5f7c", "channels.tv@example.com", "Zoë", "a\u200cb"])
def test_ordinary_ids_are_accepted(user: str) -> None:
    assert Scope.parse(user).user == user
