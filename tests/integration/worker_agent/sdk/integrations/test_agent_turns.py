"""What holds for both Pydantic AI and the OpenAI Agents SDK, in AppTester, which also replays every turn."""

from __future__ import annotations

import asyncio
import importlib
import json
from collections.abc import AsyncIterator
from typing import Any

import pytest

from coordinator.common.model.errors import TaskFailed
from tests.support.apps.frameworks import app, openai_agents, pydantic_ai
from tests.support.drivers.turn import attempts, journal
from tests.support.servers.scripted_model import ScriptedModel, call, script
from tests.support.waiting import eventually
from worker_agent import PermanentError, Throttled
from worker_agent.sdk.testing import AppTester


@pytest.fixture(params=[pydantic_ai, openai_agents], ids=["pydantic_ai", "openai_agents"])
def framework(request: pytest.FixtureRequest) -> str:
    return str(request.param.__name__.rpartition(".")[2])


@pytest.fixture
def chat(framework: str) -> str:
    return f"{framework}.chat"


@pytest.fixture
async def tester() -> AsyncIterator[AppTester]:
    async with AppTester(app) as running:
        yield running


async def requests_of(tester: AppTester, task_id: str, count: int = 1) -> list[dict[str, Any]]:
    """Wait until a task has committed and waits for approvals, and return their requests."""
    await eventually("the task waits", lambda: len(tester.waits_for(task_id)) == count)
    return [each for each in tester.output if isinstance(each, dict) and each["signal"] in tester.waits_for(task_id)]


@pytest.mark.parametrize("stream", [True, False])
async def test_each_user_has_a_conversation(tester: AppTester, framework: str, chat: str, stream: bool) -> None:
    async def say(user: str, message: str) -> Any:
        return (await tester.run(chat, {"message": message, "stream": stream}, user=user))["text"]

    assert [await say("ann", "a b"), await say("bob", "c"), await say("ann", "d")] == ["1: a b", "1: c", "2: d"]
    assert tester.output == (["1: ", "a ", "b", "1: ", "c", "2: ", "d"] if stream else [])
    await tester.run(f"{framework}.forget", user="ann")
    assert await say("ann", "e") == "1: e"


@pytest.mark.parametrize("stream", [True, False])
async def test_a_throttle_in_a_tool_is_no_tool_error_and_the_retry_repeats_nothing_else(
    tester: AppTester, model: ScriptedModel, chat: str, job: str, stream: bool
) -> None:
    twins = [call("work", place=f"{job}/twin")] * 2
    arguments = {"message": script(job, twins, [call("work", place=f"{job}/busy")], "all done"), "stream": stream}
    with pytest.raises(Throttled):
        await tester.run(chat, arguments, user="ann", task_id=job)
    assert model.visits(job) == {"model/0": 1, "twin": 2, "model/1": 1, "busy": 1}
    assert not tester.state["ann"]
    assert (await tester.run(chat, arguments, user="ann", task_id=job))["text"] == "all done"
    assert model.visits(job) == {"model/0": 1, "twin": 2, "model/1": 1, "busy": 2, "model/2": 1}
    before, after = ([each["output"] for each in body["input"] if "output" in each] for body in model.requests[-2:])
    assert before == after[:2]
    assert len(set(after)) == 3


async def test_an_interrupting_message_lets_a_tool_finish(
    tester: AppTester, model: ScriptedModel, chat: str, job: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("worker_agent.sdk.replay.inbox.START_GRACE_S", 0)
    arguments = {"message": script(job, [call("work", place=f"{job}/slow")], "done")}
    turn = asyncio.create_task(tester.run(chat, arguments, user="ann"))
    await eventually("the tool runs", lambda: "slow" in model.visits(job))
    message_id = tester.send(chat, {"message": "hello"}, user="ann", on_busy="interrupt")
    assert (await turn)["text"] == "done"
    await tester.result(message_id)
    assert model.visits(job)["slow"] == 1


async def test_a_failing_tool_lets_a_parallel_one_finish(
    tester: AppTester, model: ScriptedModel, chat: str, job: str
) -> None:
    arguments = {"message": script(job, [call("work", place=f"{job}/{each}") for each in ("slow", "busy")], "done")}
    with pytest.raises(Throttled):
        await tester.run(chat, arguments, user="ann", task_id=job)
    await tester.run(chat, arguments, user="ann", task_id=job)
    assert model.visits(job) == {"model/0": 1, "slow": 1, "busy": 2, "model/1": 1}


@pytest.mark.parametrize("stream", [True, False])
async def test_approvals_are_waits_during_which_the_conversation_goes_on(
    tester: AppTester, model: ScriptedModel, chat: str, job: str, stream: bool
) -> None:
    first = [call("pay", place=f"{job}/yes"), call("pay", place=f"{job}/no"), call("work", place=f"{job}/free")]
    message = script(job, first, [call("pay", place=f"{job}/later")], "paid")
    await tester.run(chat, {"message": "hello"}, user="ann")
    task_id = await tester.start(chat, {"message": message, "stream": stream}, user="ann")
    yes, no = await requests_of(tester, task_id, 2)
    assert (yes["tool"], yes["arguments"]) == ("pay", {"place": f"{job}/yes"})
    await tester.advance(86_400)
    assert (await tester.run(chat, {"message": "meanwhile"}, user="ann"))["text"] == "2: meanwhile"
    await tester.signal(task_id, no["signal"], "Too expensive.")
    await tester.signal(task_id, yes["signal"], True)
    await tester.signal(task_id, yes["signal"], True)
    await eventually("it asks again", lambda: set(tester.waits_for(task_id)) - {yes["signal"], no["signal"]})
    [later] = await requests_of(tester, task_id)
    assert "later" not in model.visits(job)
    await tester.signal(task_id, later["signal"], True)
    assert (await tester.result(task_id))["text"] == "paid"
    assert model.visits(job) == dict.fromkeys(["model/0", "model/1", "model/2", "free", "yes", "later"], 1)
    assert "Too expensive." in json.dumps(model.requests[-1])
    assert sum(isinstance(each, dict) for each in tester.output) == 3
    assert attempts(tester, task_id) > 2, "it left memory"
    assert (await tester.run(chat, {"message": "bye"}, user="ann"))["text"] == "4: bye"
    kinds = [each.get("type") for each in model.requests[-1]["input"]]
    assert kinds.count("function_call") == kinds.count("function_call_output") == 4


async def test_a_turn_fails_if_its_conversation_is_replaced_while_it_waits(
    tester: AppTester, model: ScriptedModel, framework: str, chat: str, job: str
) -> None:
    await tester.run(chat, {"message": "old"}, user="ann")
    task_id = await tester.start(chat, {"message": script(job, [call("pay", place=f"{job}/pay")], "ok")}, user="ann")
    [request] = await requests_of(tester, task_id)
    await tester.run(f"{framework}.forget", user="ann")
    await tester.run(chat, {"message": "new"}, user="ann")
    await tester.signal(task_id, request["signal"])
    with pytest.raises(TaskFailed, match="'history' was trimmed or deleted while the task was waiting"):
        await tester.result(task_id)
    assert model.visits(job) == {"model/0": 1}


async def test_a_step_that_changes_the_tools_shared_object_fails_the_task(
    tester: AppTester, model: ScriptedModel, chat: str, job: str
) -> None:
    with pytest.raises(PermanentError, match=r"(deps|context)\.items\[0\] changed during tool 'add_in_step'"):
        await tester.run(chat, {"message": script(job, [call("add_in_step", item="tea")], "done")}, user="ann")
    assert model.visits(job) == {"model/0": 1}


async def test_a_tool_outside_a_step_changes_that_object_once_in_each_replay(
    tester: AppTester, chat: str, job: str
) -> None:
    calls = [call("work", place=f"{job}/a"), call("add", item="tea"), call("add", item="jam")]
    message = script(job, calls, [call("pay", place=f"{job}/pay")], [call("add", item="bag")], "done")
    task_id = await tester.start(chat, {"message": message}, user="ann")
    [request] = await requests_of(tester, task_id)
    await tester.signal(task_id, request["signal"])
    assert (await tester.result(task_id))["cart"] == ["tea", "jam", "bag"]


async def test_a_message_may_exceed_a_log_entry(
    tester: AppTester, model: ScriptedModel, framework: str, chat: str, job: str
) -> None:
    message = script(job, [call("work", place=f"{job}/big", size=3 << 20)], "done")
    await tester.run(chat, {"message": message}, user="ann")
    assert (await tester.run(chat, {"message": "more"}, user="ann"))["text"] == "2: more"
    assert "x" * (3 << 20) in json.dumps(model.requests.pop())
    await tester.run(f"{framework}.forget", user="ann")
    assert not tester.state["ann"]
    assert not tester.blobs["ann"]


async def test_the_text_of_a_broken_stream_is_retracted(
    tester: AppTester, model: ScriptedModel, chat: str, job: str
) -> None:
    arguments = {"message": script(job, "a b c d e f")}
    model.hold(place := f"{job}/model/0")
    turn = asyncio.ensure_future(tester.run(chat, arguments, user="ann", task_id=job))
    await eventually("text arrives before the stream ends", lambda: tester.output)
    model.disconnect(place)
    assert isinstance((await asyncio.gather(turn, return_exceptions=True))[0], Exception)
    await tester.run(chat, arguments, user="ann", task_id=job)
    assert "".join(tester.output) == "a b c d e f"


async def test_the_journal_of_a_turn_that_waits_does_not_grow_with_the_conversation(
    tester: AppTester, chat: str, job: str
) -> None:
    sizes = []
    for _ in range(2):
        task_id = await tester.start(chat, {"message": script(job, [call("pay", place=job)], "ok")}, user="ann")
        await tester.signal(task_id, (await requests_of(tester, task_id))[0]["signal"])
        await tester.result(task_id)
        sizes.append(sum(len(entry.value) for entry in journal(tester, task_id)))
        await tester.run(chat, {"message": "long" * 25_000}, user="ann")
    assert sizes[1] < sizes[0] + 1000


@pytest.mark.filterwarnings("ignore:Model .* is deprecated")
@pytest.mark.parametrize("example", ["pydantic_ai_agent", "openai_agents_agent"])
async def test_the_example_refunds_after_an_approval(model: ScriptedModel, example: str, job: str) -> None:
    message = script(job, [call("order_total", order=7)], [call("refund", order=7)], "It is refunded.")
    async with AppTester(importlib.import_module(f"worker_agent.examples.{example}").app) as tester:
        task_id = await tester.start("chat", {"message": message}, user="ann")
        await tester.signal(task_id, (await requests_of(tester, task_id))[0]["signal"])
        assert await tester.result(task_id) == "It is refunded."
    assert "Order 7 is refunded." in json.dumps(model.requests[-1])
