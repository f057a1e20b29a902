"""Which user ids tokens, tasks and writes accept."""

import pytest

from coordinator.api.v1.state_pb2 import Mutation, WriteRequest
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.scope import Scope
from coordinator.fleet.quotas.policy import QuotaRules, Rule, Subject
from worker_agent import App
from worker_agent.channels.directory import directory_user
from worker_agent.cluster.state.writes import check_write
from worker_agent.runtime.replay.entries.identity import digest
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


@pytest.mark.parametrize("user", ["Ann Lee", "auth0|5f7c", "channels.tv@example.com", "Zoë"])
def test_ordinary_ids_are_accepted(user: str) -> None:
    assert Scope.parse(user).user == user


@pytest.mark.parametrize("character", "\xad\u034f\u200b\u200c\u200d\u200e\u2060\u2800\u3164\ufe0f\ufeff\U000e0061")
def test_an_invisible_character_is_refused(character: str) -> None:
    """The error names it, because nobody could find it by eye."""
    for user in (character, f"a{character}nn", f"Zoë{character}", f"Юля{character}", f"김{character}"):
        with pytest.raises(InvalidRequest, match=f"{ord(character):04X}"):
            Scope.parse(user)


@pytest.mark.parametrize(
    "user",
    [
        pytest.param("\u0639\u0644\u06cc\u200c\u0631\u0636\u0627", id="Persian"),
        pytest.param("ශ්\u200dරී", id="Sinhala"),
        pytest.param("രാമന്\u200d", id="Malayalam"),
        pytest.param("សុខ\u200bសាន", id="Khmer"),
        pytest.param("\u1828\u1820\u1837\u180e\u1820", id="Mongolian"),
        pytest.param("葛\U000e0100城\u3000花子", id="Japanese"),
        pytest.param("Nguye\u0302\u0303n", id="Vietnamese"),
        pytest.param("\u2764\ufe0f\u200d\U0001f525", id="emoji"),
    ],
)
def test_a_name_keeps_the_invisible_characters_of_its_script(user: str) -> None:
    """A run of them is never part of a spelling."""
    assert Scope.parse(user).user == user
    with pytest.raises(InvalidRequest, match="invisible"):
        Scope.parse(user + "\u200d\u200d")


def test_what_is_stored_for_an_id_with_an_invisible_character_stays_valid() -> None:
    """An erasure or an import writes its rows."""
    user = "a\u200bnn"
    check_write(WriteRequest(user=user, mutations=[Mutation(key="name", delete=True)], include_hidden=True))
