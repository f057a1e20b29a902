"""What holds for both Pydantic AI and the OpenAI Agents SDK, in AppTester, which also replays every turn."""

from __future__ import annotations

import asyncio
import importlib
import json
from collections.abc import AsyncIterator
from typing import Any

import pytest

from coordinator.common.model.errors import TaskCancelled, TaskFailed
from tests.support.apps.frameworks import app, openai_agents, pydantic_ai
from tests.support.drivers.turn import attempts, journal
from tests.support.samples import block
from tests.support.servers.scripted_model import ScriptedModel, call, script
from tests.support.waiting import eventually
from worker_agent import PermanentError, Throttled
from worker_agent.runtime.llm.outages import find_outage
from worker_agent.testing import AppTester

full = pytest.mark.full
streamed_or_not = pytest.mark.parametrize("stream", [True, pytest.param(False, marks=full)])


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


async def next_prompt(tester: AppTester, model: ScriptedModel, chat: str) -> list[str]:
    """Run another turn, and outline its prompt: "user", "assistant", or for a tool's call and its output the output."""
    await tester.run(chat, {"message": "and now?"}, user="ann")
    items = model.requests.pop()["input"]
    calls, outputs = ([each["call_id"] for each in items if field in each] for field in ("arguments", "output"))
    assert sorted(calls) == sorted(outputs) == sorted(set(calls))
    texts = (each.get("output") or each.get("role") for each in items if "arguments" not in each)
    return [text.partition(":")[0].rpartition("/")[2] for text in texts if text != "system"]


async def cancel_at(tester: AppTester, model: ScriptedModel, task_id: str, *places: str) -> None:
    await eventually(
        "the turn gets there",
        lambda: model.visits(places[0].partition("/")[0]).keys() >= {each.partition("/")[2] for each in places},
    )
    tester.cancel(task_id)
    with pytest.raises(TaskCancelled):
        await tester.result(task_id)


@pytest.mark.parametrize(
    ("stream", "place", "kept"),
    [
        (True, "refund", ["Outcome unknown"]),
        pytest.param(False, "refund", ["Outcome unknown"], marks=full),
        pytest.param(False, "model/0", [], marks=full),
        pytest.param(True, "model/1", ["refund"], marks=full),
    ],
)
async def test_a_cancelled_turn_stays_in_the_conversation(
    tester: AppTester, model: ScriptedModel, chat: str, job: str, stream: bool, place: str, kept: list[str]
) -> None:
    """The user's message and a finished tool call stay, and the outcome of a tool that was cut off is unknown."""
    model.hold(f"{job}/{place}")
    message = script(job, [call("work", place=f"{job}/refund")], "it is all refunded")
    await cancel_at(
        tester, model, tester.send(chat, {"message": message, "stream": stream}, user="ann"), f"{job}/{place}"
    )
    assert await next_prompt(tester, model, chat) == ["user", *kept, "user"]
    assert await next_prompt(tester, model, chat) == ["user", *kept, "user", "assistant", "user"]


@full
@pytest.mark.parametrize("size", [0, 7 << 20])
async def test_a_finished_tool_stays_while_a_parallel_one_is_cut_off(
    tester: AppTester, model: ScriptedModel, chat: str, job: str, size: int
) -> None:
    """Its result is stored with its step, even if it exceeds one write."""
    model.hold(f"{job}/held")
    message = script(job, [call("work", place=f"{job}/held"), call("work", place=f"{job}/refund", size=size)], "done")
    task_id = tester.send(chat, {"message": message}, user="ann")
    await eventually("it is recorded", lambda: any("work" in each.name for each in journal(tester, task_id)))
    await cancel_at(tester, model, task_id, f"{job}/held")
    assert await next_prompt(tester, model, chat) == ["user", "Outcome unknown", "refund", "user"]


@full
@pytest.mark.parametrize("stream", [True, False])
async def test_a_failed_turn_stays_and_finishes_in_its_place(
    tester: AppTester, model: ScriptedModel, chat: str, job: str, stream: bool
) -> None:
    """When the task is tried again after a later turn, nothing is doubled, and the tool's result is stored once."""
    arguments = {"message": script(job, [call("work", place=f"{job}/refund")], "done"), "stream": stream}
    model.fail(f"{job}/model/1", 400)
    with pytest.raises(Exception, match="scripted"):
        await tester.run(chat, arguments, user="ann", task_id=job)
    assert await next_prompt(tester, model, chat) == ["user", "refund", "user"]
    await tester.run(chat, arguments, user="ann", task_id=job)
    assert await next_prompt(tester, model, chat) == ["user", "refund", "assistant", "user", "assistant", "user"]
    assert str(tester.state["ann"]).count("worked at") == 1


@full
async def test_a_retry_that_reads_the_conversation_anew_does_not_see_its_own_message(
    tester: AppTester, model: ScriptedModel, chat: str, job: str
) -> None:
    """A read is forgotten together with a failure before it."""
    arguments = {"message": script(f"{job}/unprepared", "done")}
    model.fail(f"{job}/unprepared/model/0", 503)
    await run_through_outage(tester, chat, arguments, job)
    assert [each["role"] for each in model.requests[-1]["input"]] == ["user"]
    assert await next_prompt(tester, model, chat) == ["user", "assistant", "user"]


async def run_through_outage(tester: AppTester, chat: str, arguments: dict[str, Any], job: str) -> Any:
    with pytest.raises(Exception, match=r"scripted|down") as caught:
        await tester.run(chat, arguments, user="ann", task_id=job)
    assert find_outage(caught.value)
    return await tester.run(chat, arguments, user="ann", task_id=job)


@full
@pytest.mark.parametrize(
    ("stream", "place"), [(True, "model/1"), (False, "a/model/0"), (True, "down"), (False, "down")]
)
async def test_an_outage_beside_a_busy_delegate_is_tried_again(
    tester: AppTester, model: ScriptedModel, chat: str, job: str, stream: bool, place: str
) -> None:
    """Steps that its siblings begin later do not make it permanent, and the usage is as without it."""
    busy = script(f"{job}/b", [call("work", place=f"{job}/b/1")], [call("work", place=f"{job}/b/2")], "b")
    calls = [call("delegate", input=script(f"{job}/a", "a")), call("delegate", input=busy)]
    calls.append(call("work", place=f"{job}/{'down' if place == 'down' else 'up'}"))
    if place != "down":
        model.fail(f"{job}/{place}", 503)
    arguments = {"message": script(job, calls, "done"), "stream": stream}
    if place == "a/model/0" and chat.startswith("pydantic_ai"):  # That delegate runs inside its tool's step.
        result = await tester.run(chat, arguments, user="ann")
    else:
        result = await run_through_outage(tester, chat, arguments, job)
    assert (result["text"], result["requests"]) == ("done", 6)
    assert {each: count for each, count in model.visits(job).items() if count != 1} == {place: 2}


@full
@pytest.mark.parametrize("stream", [True, False])
async def test_no_tool_that_waits_for_its_turn_starts_after_an_outage(
    tester: AppTester, chat: str, job: str, stream: bool
) -> None:
    """Its step would make the outage permanent."""
    calls = [call("work", place=f"{job}/down"), call("add", item="tea"), call("add_in_step", item="jam")]
    result = await run_through_outage(tester, chat, {"message": script(job, calls, "done"), "stream": stream}, job)
    assert result["cart"] == ["tea", "jam"]


async def test_a_tool_has_step_options(tester: AppTester, model: ScriptedModel, chat: str, job: str) -> None:
    """One is retried within the attempt. Another is cut off, and is reported as unknown instead of being repeated."""
    model.fail(f"{job}/insist", 500)
    calls = [call("insist", place=f"{job}/insist")], [call("once", place=f"{job}/busy")]
    arguments = {"message": script(job, *calls, "done")}
    with pytest.raises(Throttled):
        await tester.run(chat, arguments, user="ann", task_id=job)
    await tester.run(chat, arguments, user="ann", task_id=job)
    assert (model.visits(job)["insist"], model.visits(job)["busy"]) == (2, 1)
    assert "Outcome unknown" in json.dumps(model.requests[-1])


@full
@pytest.mark.usefixtures("bubblewrap")
async def test_the_shell_runs_in_the_workspace(tester: AppTester, model: ScriptedModel, chat: str, job: str) -> None:
    """Its commands are not repeated after a wait, and their files last."""
    twice = [call("shell", command="echo -n x >> file")] * 2
    task_id = await tester.start(chat, {"message": script(job, twice, [call("pay", place=job)], "ok")}, user="ann")
    [request] = await requests_of(tester, task_id)
    await tester.advance(86_400)
    await tester.signal(task_id, request["signal"])
    await tester.result(task_id)
    await tester.run(chat, {"message": script(job, [call("shell", command="cat file; pwd; exit 3")], "ok")}, user="ann")
    assert model.requests[-1]["input"][-1]["output"] == "xx/workspace\n[exit status 3]"


@streamed_or_not
async def test_each_user_has_a_conversation(tester: AppTester, framework: str, chat: str, stream: bool) -> None:
    async def say(user: str, message: str) -> Any:
        return (await tester.run(chat, {"message": message, "stream": stream}, user=user))["text"]

    assert [await say("ann", "a b"), await say("bob", "c"), await say("ann", "d")] == ["1: a b", "1: c", "2: d"]
    assert tester.output == (["1: ", "a ", "b", "1: ", "c", "2: ", "d"] if stream else [])
    await tester.run(f"{framework}.forget", user="ann")
    assert await say("ann", "e") == "1: e"


@streamed_or_not
async def test_a_throttle_in_a_tool_is_no_tool_error_and_the_retry_repeats_nothing_else(
    tester: AppTester, model: ScriptedModel, chat: str, job: str, stream: bool
) -> None:
    twins = [call("work", place=f"{job}/twin")] * 2
    arguments = {"message": script(job, twins, [call("work", place=f"{job}/busy")], "all done"), "stream": stream}
    with pytest.raises(Throttled):
        await tester.run(chat, arguments, user="ann", task_id=job)
    assert model.visits(job) == {"model/0": 1, "twin": 2, "model/1": 1, "busy": 1}
    assert (await tester.run(chat, arguments, user="ann", task_id=job))["text"] == "all done"
    assert model.visits(job) == {"model/0": 1, "twin": 2, "model/1": 1, "busy": 2, "model/2": 1}
    before, after = ([each["output"] for each in body["input"] if "output" in each] for body in model.requests[-2:])
    assert before == after[:2]
    assert len(set(after)) == 3


@full
async def test_an_interrupting_message_lets_a_tool_finish(
    tester: AppTester, model: ScriptedModel, chat: str, job: str
) -> None:
    arguments = {"message": script(job, [call("work", place=f"{job}/slow")], "done")}
    turn = asyncio.create_task(tester.run(chat, arguments, user="ann"))
    await eventually("the tool runs", lambda: "slow" in model.visits(job))
    message_id = tester.send(chat, {"message": "hello"}, user="ann", on_busy="interrupt")
    assert (await turn)["text"] == "done"
    await tester.result(message_id)
    assert model.visits(job)["slow"] == 1


@full
async def test_a_failing_tool_lets_a_parallel_one_finish(
    tester: AppTester, model: ScriptedModel, chat: str, job: str
) -> None:
    arguments = {"message": script(job, [call("work", place=f"{job}/{each}") for each in ("slow", "busy")], "done")}
    with pytest.raises(Throttled):
        await tester.run(chat, arguments, user="ann", task_id=job)
    await tester.run(chat, arguments, user="ann", task_id=job)
    assert model.visits(job) == {"model/0": 1, "slow": 1, "busy": 2, "model/1": 1}


@streamed_or_not
@pytest.mark.smoke("Pydantic AI and the OpenAI Agents SDK")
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
    waiting = ["This call has not run"] * 2
    assert sorted(await next_prompt(tester, model, chat)) == [*waiting, "assistant", "free", "user", "user", "user"]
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
    assert model.requests[-1]["input"][-3]["content"] == "and now?", "turns are in the order of their starts"
    kinds = [each.get("type") for each in model.requests[-1]["input"]]
    assert kinds.count("function_call") == kinds.count("function_call_output") == 4


@full
async def test_a_turn_fails_if_its_conversation_is_replaced_while_it_waits(
    tester: AppTester, model: ScriptedModel, framework: str, chat: str, job: str
) -> None:
    await tester.run(chat, {"message": "old"}, user="ann")
    task_id = await tester.start(chat, {"message": script(job, [call("pay", place=f"{job}/pay")], "ok")}, user="ann")
    [request] = await requests_of(tester, task_id)
    await tester.run(f"{framework}.forget", user="ann")
    await tester.run(chat, {"message": "new"}, user="ann")
    await tester.signal(task_id, request["signal"])
    with pytest.raises(TaskFailed, match="'history' was trimmed or deleted after this task read it"):
        await tester.result(task_id)
    assert model.visits(job) == {"model/0": 1}


async def test_the_shared_object_belongs_to_one_turn(tester: AppTester, chat: str, job: str) -> None:
    """An earlier turn's changes would overwrite what the handler has just loaded."""
    for item in ("tea", "jam"):
        message = script(f"{job}/{item}", [call("add_in_step", item=item)], "done")
        assert (await tester.run(chat, {"message": message}, user="ann"))["cart"] == [item]


@full
async def test_a_change_without_a_json_form_fails_the_task(
    tester: AppTester, model: ScriptedModel, chat: str, job: str
) -> None:
    """The error names the field and the tool, and the tool's result stays in the conversation."""
    with pytest.raises(PermanentError, match=r"(deps|context)\.client got a value without a JSON form .*add_in_step"):
        await tester.run(chat, {"message": script(job, [call("add_in_step", item="client")], "done")}, user="ann")
    assert await next_prompt(tester, model, chat) == ["user", "added", "user"]


@full
async def test_a_tool_outside_a_step_changes_that_object_once_in_each_replay(
    tester: AppTester, chat: str, job: str
) -> None:
    calls = [call("work", place=f"{job}/a"), call("add", item="tea"), call("add", item="jam")]
    message = script(job, calls, [call("pay", place=f"{job}/pay")], [call("add", item="bag")], "done")
    task_id = await tester.start(chat, {"message": message}, user="ann")
    [request] = await requests_of(tester, task_id)
    await tester.signal(task_id, request["signal"])
    assert (await tester.result(task_id))["cart"] == ["tea", "jam", "bag"]


@full
async def test_a_message_may_exceed_a_log_entry(
    tester: AppTester, model: ScriptedModel, framework: str, chat: str, job: str
) -> None:
    message = script(job, [call("work", place=f"{job}/big", size=3 << 20)], "done")
    await tester.run(chat, {"message": message}, user="ann")
    assert (await tester.run(chat, {"message": "more"}, user="ann"))["text"] == "2: more"
    assert "x" * (3 << 20) in json.dumps(model.requests.pop())
    await tester.run(f"{framework}.forget", user="ann")
    assert not tester.state["ann"].get("history")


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


@full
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


@full
@pytest.mark.filterwarnings("ignore:Model .* is deprecated")
@pytest.mark.parametrize("example", ["pydantic_ai_agent", "openai_agents_agent"])
async def test_the_example_refunds_after_an_approval(model: ScriptedModel, example: str, job: str) -> None:
    message = script(job, [call("order_total", order=7)], [call("refund", order=7)], "It is refunded.")
    async with AppTester(importlib.import_module(f"worker_agent.examples.{example}").app) as tester:
        task_id = await tester.start("chat", {"message": message}, user="ann")
        await tester.signal(task_id, (await requests_of(tester, task_id))[0]["signal"])
        assert await tester.result(task_id) == "It is refunded."
    assert "Order 7 is refunded." in json.dumps(model.requests[-1])


async def test_the_adapter_of_the_guide_stores_each_turn_once() -> None:
    """The example runs as it is printed."""
    exec(block("frameworks/index.md", "Write an adapter"), names := dict[str, Any]())
    async with AppTester(names["app"]) as tester:
        for message in "ab":
            assert await tester.run("chat", {"message": message}, user="ann") == "done"
        assert tester.state["ann"]["history"] == [x for each in "ab" for x in (each, "refund", "refunded", "done")]
