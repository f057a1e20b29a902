"""Resident programs in `AppTester`, which runs them in real sandboxes on its own clock."""

import asyncio
from typing import Any

import pytest

from coordinator.common.model.errors import Refused
from tests.support.apps.residents import app
from tests.support.waiting import eventually
from worker_agent.testing import AppTester

pytestmark = [pytest.mark.full, pytest.mark.usefixtures("bubblewrap")]


async def tell(tester: AppTester, **order: Any) -> Any:
    return await tester.run("tell", {"order": order}, user="ann")


async def test_an_idle_program_sleeps_and_keeps_what_it_did_between_turns() -> None:
    async with AppTester(app) as tester:
        tester.secrets["ann"]["key"] = "sesame"
        first = await tell(tester, say="one", later="by itself")
        assert first["secret"] == "sesame"
        await asyncio.sleep(0.5)
        await tester.advance(601)
        second = await tell(tester, say="two")
        assert (second["messages"], second["later"], len(second["starts"])) == (["one", "two"], ["by itself"], 2)


async def test_the_hook_keeps_a_program_awake_or_has_it_woken() -> None:
    async with AppTester(app) as tester:
        first = await tell(tester, sleep=False)
        await tester.advance(3600)
        assert (await tell(tester, sleep=tester.now().timestamp() + 7200))["run"] == first["run"]
        await tester.advance(3 * 3600)
        assert len((await tell(tester))["starts"]) == 3


async def test_concurrent_turns_run_one_at_a_time() -> None:
    async with AppTester(app) as tester:
        orders = [{"order": {"say": str(each), "pause_s": 0.02}} for each in range(8)]
        replies = await asyncio.gather(*(tester.run("tell_at_once", each, user="ann") for each in orders))
        assert sorted(len(each["messages"]) for each in replies) == list(range(1, 9))


async def test_an_interrupted_turn_is_undone_and_repeated() -> None:
    async with AppTester(app) as tester:
        first = tester.send("tell", {"order": {"say": "one", "pause_s": 1}}, user="ann")
        await eventually("the turn has begun", lambda: tester.output)
        second = tester.send("tell", {"order": {"say": "two"}}, user="ann", on_busy="interrupt")
        for each in (first, second):
            await tester.result(each)
        assert sorted((await tell(tester))["messages"]) == ["one", "two"]


async def test_a_failed_turn_is_undone_before_its_retry() -> None:
    async with AppTester(app) as tester:
        first, arguments = await tell(tester, say="one"), {"order": {"say": "two", "fails_until": 1}}
        with pytest.raises(RuntimeError, match="the turn failed"):
            await tester.run("tell", arguments, user="ann", task_id="t")
        second = await tester.run("tell", arguments, user="ann", task_id="t")
        assert second["messages"] == ["one", "two"]
        assert second["run"] != first["run"]


async def test_a_replay_repeats_no_turn_of_two_residents() -> None:
    async with AppTester(app) as tester:
        with pytest.raises(RuntimeError, match="again"):
            await tester.run("tell_both", {"text": "hello"}, user="ann", task_id="t")
        assert await tester.run("tell_both", {"text": "hello"}, user="ann", task_id="t") == [["hello"], ["hello"]]
        for name in ("notes", "other"):
            assert (await tester.run("tell", {"order": {}, "resident": name}, user="ann"))["messages"] == ["hello"]


async def test_a_turn_may_be_inside_a_step_but_not_inside_a_turn() -> None:
    async with AppTester(app) as tester:
        assert await tester.run("tell_inside", {"outer": "step"}, user="ann") == ["step"]
        with pytest.raises(Exception, match="in another turn"):
            await tester.run("tell_inside", {"outer": "turn"}, user="ann")


async def test_a_residents_thread_is_neither_rewound_nor_reset() -> None:
    """The program would still know what the transcript hides."""
    async with AppTester(app) as tester:
        await tester.result(await tester.post("talk", "one", user="ann", thread="a"))
        with pytest.raises(Refused, match="keeps its own history"):
            await tester.post("talk", "1", user="ann", thread="a", replaces=1)
        with pytest.raises(Refused, match="keeps its own history"):
            await tester.reset("a", user="ann")
