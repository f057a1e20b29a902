"""The agents of all three frameworks as turns of a thread, in AppTester, which also replays every turn."""

from __future__ import annotations

import asyncio
import importlib
import json
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager
from typing import Any

import agents
import pydantic_ai
import pytest
from agents.mcp import MCPServerStdio
from deepagents import create_deep_agent
from langchain.agents import create_agent
from langchain.agents.middleware import wrap_model_call
from langchain_core.messages import trim_messages
from langchain_core.tools import tool
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt
from pydantic import BaseModel
from pydantic_ai.capabilities import ProcessHistory

from coordinator.apps.threads.calls import File
from coordinator.common.model.errors import Forbidden, TaskFailed
from tests.support.apps import mcp_server
from tests.support.apps.frameworks import app, threads
from tests.support.apps.frameworks.threads import FRAMEWORKS, SYSTEM, TURNS, chat_model, outline
from tests.support.histories import with_history
from tests.support.images import PNG, PNG_URL
from tests.support.samples import PAGES, page_name, read_samples
from tests.support.servers.scripted_model import ScriptedModel, call, say, script
from tests.support.waiting import WAIT_S, eventually
from worker_agent import App, Context, current_context
from worker_agent.common.conversation.history import NOTICE_LABEL
from worker_agent.integrations.common.approvals import DENIED, STILL_OPEN, approved_by
from worker_agent.integrations.langgraph import durable
from worker_agent.integrations.openai_agents import StateSession, repeatable, run
from worker_agent.integrations.pydantic_ai import Durability, History
from worker_agent.sdk.adapter import TOOL_FAILED
from worker_agent.testing import AppTester

NOTE = File(b"a note", "text/plain", "b.txt")
PLAIN = [f"{each}.turn" for each in FRAMEWORKS]
each_framework = pytest.mark.parametrize("task", PLAIN)
OTHERS = [*(each for each in TURNS if each not in PLAIN), "pydantic_ai.explicit"]
each_handler = pytest.mark.parametrize(
    "task", [*PLAIN, *(pytest.param(each, marks=pytest.mark.full) for each in OTHERS)]
)


class Verdict(BaseModel):
    is_fine: bool


@pytest.fixture
async def tester() -> AsyncIterator[AppTester]:
    async with AppTester(app) as running:
        yield running


@asynccontextmanager
async def running(handler: Callable[[Context, str], Awaitable[Any]]) -> AsyncIterator[AppTester]:
    """Run an app whose task "chat" is this handler."""

    @(own := App()).task(serial="thread")
    async def chat(ctx: Context, message: str) -> Any:
        return await handler(ctx, message)

    async with AppTester(own) as tester:
        yield tester


async def post(tester: AppTester, task: str, text: str, thread: str = "a", **options: Any) -> str:
    return await tester.post(task, text, user="ann", thread=thread, **options)


async def reply(tester: AppTester, task: str, text: str, thread: str = "a", **options: Any) -> Any:
    return await tester.result(await post(tester, task, text, thread, **options))


def events(tester: AppTester, kind: str = "") -> list[Any]:
    return [each for each in tester.transcript("a", user="ann") if kind in ("", each.type)]


def shown(tester: AppTester) -> list[str]:
    return outline(events(tester))


def ask(message: str) -> Any:
    return {"messages": [("user", message)]}


@each_framework
async def test_each_thread_has_a_history_that_goes_with_it(tester: AppTester, task: str) -> None:
    """The model counts the user's messages. A request for a title has no history, and leaves none."""
    for _ in range(2):
        assert await tester.run(task, {"message": "title"}, user="ann") == "1: title"
    assert not tester.state["ann"]
    assert [await reply(tester, task, "x y", thread) for thread in "aba"] == ["1: x y", "1: x y", "2: x y"]
    assert tester.output[:3] == ["1: ", "x ", "y"]
    assert shown(tester) == ["assistant 1: x y", "end succeeded", "assistant 2: x y", "end succeeded"]
    await tester.run("threads.delete", user="ann")
    await tester.advance(1)
    assert {key[:10] for key in tester.state["ann"]} == {"threads/b/"}


@each_handler
async def test_a_turn_is_shown_once(tester: AppTester, model: ScriptedModel, task: str, job: str) -> None:
    """It is replayed after each answer. A delegate and a tool's exception stay private."""
    inner = script(f"{job}/inner", [say("private"), call("work", place=f"{job}/inner/work")], "found")
    replies: Any = (
        [say("hm", is_reasoning=True), say("let me see"), call("work", place=f"{job}/broken")],
        [call("work" if "reader" in task else "delegate", **{"place": job} if "reader" in task else {"input": inner})],
        [say("may I"), call("pay", place=f"{job}/no")],
        [say("may I"), call("pay", place=f"{job}/yes")],
    )
    turn = await post(tester, task, script(job, *replies, "all done"))
    for answer in False, True:
        await tester.advance(86_400)
        await tester.signal(turn, events(tester, "approval")[-1].signal, answer, sender="user")
    await tester.result(turn)
    assert shown(tester) == [
        *("assistant let me see work", f"tool error {TOOL_FAILED}"),
        *(("assistant work", "tool worked") if "reader" in task else ("assistant delegate", "tool found")),
        *("assistant may I pay", "approval pay", "answer false", f"tool error {DENIED}"),
        *("assistant may I pay", "approval pay", "answer true", "tool worked", "assistant all done", "end succeeded"),
    ]
    assert events(tester)[1].reasoning == ("" if "reader" in task else "hm")
    assert "SECRET" in json.dumps(model.requests[-1])
    calls = [each for event in events(tester, "assistant") for each in event.tool_calls]
    assert [each.tool_call_id for each in events(tester, "tool")] == [each.id for each in calls]
    assert [each.tool_calls[0].id for each in events(tester, "approval")] == [each.id for each in calls[2:]]
    assert await reply(tester, task, "more") == "2: more"


@pytest.mark.full
@each_framework
async def test_a_title_may_need_an_approval(tester: AppTester, model: ScriptedModel, task: str, job: str) -> None:
    """Without any state, a replay still repeats nothing."""
    message = script(job, [call("work", place=f"{job}/work")], [call("pay", place=f"{job}/pay")], "done")
    turn = await tester.start(task, {"message": message}, user="ann")
    await tester.advance(86_400)
    await tester.signal(turn, *tester.waits_for(turn))
    assert await tester.result(turn) == "done"
    assert set(model.visits(job).values()) == {1}
    assert not tester.state["ann"]


@pytest.mark.full
@each_handler
async def test_stop_keeps_what_has_finished(tester: AppTester, model: ScriptedModel, task: str, job: str) -> None:
    model.hold(f"{job}/held")
    calls = [say("on it"), call("work", place=f"{job}/held"), call("work", place=f"{job}/free")]
    posting = asyncio.create_task(post(tester, task, script(job, calls, "done")))
    await eventually("the tools run", lambda: {"held", "free"} <= model.visits(job).keys())
    await eventually("one has finished", lambda: events(tester, "tool"))
    tester.cancel(events(tester)[0].turn)
    await posting
    assert shown(tester) == ["assistant on it work work", "tool worked", "end cancelled"]
    assert await reply(tester, task, "more") == "2: more"
    outputs = [each["output"] for each in model.requests[-1]["input"] if "output" in each]
    assert sorted(each[:7] for each in outputs) == ["Outcome", "worked"]


@each_framework
async def test_stop_keeps_the_text_so_far(tester: AppTester, model: ScriptedModel, task: str, job: str) -> None:
    model.hold(f"{job}/model/0")
    posting = asyncio.create_task(post(tester, task, script(job, "a b c d e f")))
    await eventually("text arrives", lambda: "d " in tester.output)
    tester.cancel(events(tester)[0].turn)
    await posting
    assert shown(tester) == ["assistant a b c d ", "end cancelled"]
    assert await reply(tester, task, "more") == "2: more"


@each_framework
async def test_unasked_messages_and_files_reach_the_model(tester: AppTester, model: ScriptedModel, task: str) -> None:
    """Each comes once and in its place, and stays. A thread that a task has begun keeps its system prompt."""
    files = [File(PNG, "image/png", "a.png"), NOTE]
    for number, attachments in enumerate([files, [], []]):
        if number < 2:
            await tester.run("threads.heartbeat", {"text": f"ping{number}"}, user="ann")
        await reply(tester, task, f"ask{number}", attachments=attachments)
        assert json.dumps(model.requests[-1]).count(PNG_URL) == 1
    items = [each for each in model.requests[-1]["input"] if each["role"] != "system"]
    assert [each["role"][0] for each in items] == list("auaauau")
    assert [index for index, each in enumerate(items) if "ping" in str(each)] == [0, 3]
    assert "a note" in str(items[1])
    assert json.dumps(model.requests[-1]).count(SYSTEM) == 1
    assert sum("ping" in each for each in shown(tester)) == 2


@pytest.mark.full
@each_framework
async def test_a_notice_reaches_the_model_as_data(tester: AppTester, model: ScriptedModel, task: str) -> None:
    """It comes once, also in later turns."""
    await tester.run("threads.heartbeat", {"text": "ping", "is_notice": True}, user="ann")
    for text in "first", "second":
        await reply(tester, task, text)
        (item,) = [each for each in model.requests[-1]["input"] if "ping" in str(each)]
        assert item["role"] == "user"
        assert NOTICE_LABEL in str(item)
    assert shown(tester)[0] == "notice ping"


@pytest.mark.full
@each_framework
async def test_a_refused_file_fails_one_turn(tester: AppTester, model: ScriptedModel, task: str, job: str) -> None:
    model.fail(f"{job}/model/0", 400)
    with pytest.raises(TaskFailed):
        await reply(tester, task, script(job, "never"), attachments=[File(PNG, "image/png", "a.png")])
    assert await reply(tester, task, "more") == "2: more"
    assert "image" not in json.dumps(model.requests[-1]["input"])
    assert shown(tester) == ["end failed", "assistant 2: more", "end succeeded"]


@pytest.mark.full
@pytest.mark.parametrize(
    ("task", "files"),
    [*((each, []) for each in [*PLAIN, "pydantic_ai.explicit"]), *((each, [NOTE]) for each in PLAIN)],
)
async def test_an_oversized_message_fails_no_turn(
    tester: AppTester, model: ScriptedModel, task: str, job: str, files: list[File], monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is shortened, and the conversation goes on."""
    monkeypatch.setattr(model, "context_tokens", 125_000)
    await reply(tester, task, script(job, "ok"))
    await reply(tester, task, "x" * 600_000, attachments=files)
    await reply(tester, task, "short")
    request = [each for each in model.requests if "input" in each][-1]  # A summary has followed it.
    asked = [each["content"] for each in request["input"] if each.get("role") == "user"]
    assert asked[-1] == "short"
    assert len(json.dumps(asked)) < 500_000


@pytest.mark.full
@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_a_framework_trims_a_full_history(
    model: ScriptedModel, framework: str, job: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The adapter gets the third turn past the full context. Then the framework's own trimming works beside it."""
    monkeypatch.setattr(model, "context_tokens", 12_500)
    trims = False

    @wrap_model_call  # type: ignore[untyped-decorator]
    async def trim(request: Any, handler: Any) -> Any:
        kept = trim_messages(request.messages, max_tokens=10_000, token_counter="approximate", start_on="human")
        return await handler(request.override(messages=kept))

    async def chat(ctx: Context, message: str) -> None:
        if framework == "pydantic_ai":
            last = ProcessHistory[None](lambda messages: messages[-3:] if trims else messages)
            await threads.pydantic_agent().run(message, **await with_history(last))
        elif framework == "openai_agents":
            config = agents.RunConfig(session_input_callback=lambda old, new: (old[-2:] if trims else old) + new)
            await run(ctx, threads.openai_agent, message, session=StateSession(ctx), run_config=config)
        else:
            await durable(create_agent(chat_model(), middleware=[trim] * trims)).ainvoke(ask(message))

    async with running(chat) as tester:
        for number in range(6):
            trims = number > 2
            await post(tester, "chat", script(job, f"ok{number}", "x" * 18_000))
        assert [each.state for each in events(tester, "end")] == ["succeeded"] * 6
        assert '"ok4"' in json.dumps(model.requests[-1])


@pytest.mark.full
@pytest.mark.parametrize(
    "kind", ["pydantic_ai", "openai_agents", "langgraph", "pydantic_ai outside a step", "openai_agents outside a step"]
)
async def test_a_tool_can_append_and_schedule(kind: str, job: str) -> None:
    is_step = "outside" not in kind

    async def remind() -> str:
        """Set a reminder."""
        await current_context().schedule("reminder", "chat", {"message": "wake up"}, every_s=3_600)
        await current_context().state.append("reminders", "wake up")
        return "set"

    async def chat(ctx: Context, message: str) -> None:
        if "pydantic_ai" in kind:
            tools = [pydantic_ai.Tool(remind) if is_step else pydantic_ai.Tool(remind, durable=False, sequential=True)]
            agent = pydantic_ai.Agent("openai:gpt-4o", name="a", tools=tools, capabilities=[Durability()])
            await agent.run(message, **await with_history())
        elif "openai_agents" in kind:
            plain = agents.function_tool(remind)
            reminder = threads.openai_agent.clone(tools=[plain if is_step else repeatable(plain)])
            await run(ctx, reminder, message, session=StateSession(ctx))
        else:
            await durable(create_agent(chat_model(), [tool(remind)])).ainvoke(ask(message))

    async with running(chat) as tester:
        await reply(tester, "chat", script(job, [call("remind"), call("remind")], [call("remind")], "done"))
        assert list(tester.schedules("ann")) == ["reminder"]
        assert tester.state["ann"]["reminders"] == ["wake up"] * 3


@pytest.mark.parametrize("framework", ["pydantic_ai", "openai_agents"])
async def test_the_author_names_who_approves(framework: str, job: str, model: ScriptedModel) -> None:
    approve = approved_by("token/finance")

    async def chat(ctx: Context, message: str) -> None:
        if framework == "pydantic_ai":
            await threads.pydantic_agent(approve=approve).run(message, **await with_history())
        else:
            await run(ctx, threads.openai_agent, message, session=StateSession(ctx), approve=approve)

    async with running(chat) as tester:
        turn = await post(tester, "chat", script(job, [call("pay", place=job)], "paid"))
        with pytest.raises(Forbidden):
            await tester.signal(turn, *tester.waits_for(turn), sender="user")
        await tester.signal(turn, *tester.waits_for(turn), sender="token/finance")
        assert shown(tester) == ["assistant pay", "tool worked", "assistant paid", "end succeeded"]

        # The user's next message leaves such an approval open, and the model must know that.
        await post(tester, "chat", script(job, [call("pay", place=job)], "paid"), thread="b")
        await reply(tester, "chat", "any news?", thread="b")
        assert STILL_OPEN in json.dumps(model.requests[-1])


@pytest.mark.parametrize("kind", ["pydantic tool", "pydantic native", "openai", "langgraph"])
async def test_structured_output_is_no_chat_text(kind: str, job: str) -> None:
    async def chat(ctx: Context, message: str) -> str:
        if kind == "openai":
            await run(ctx, threads.openai_agent.clone(output_type=Verdict), message, session=StateSession(ctx))
        elif kind == "langgraph":
            await durable(create_agent(chat_model(), response_format=Verdict)).ainvoke(ask(message))
        else:
            form: Any = Verdict if "tool" in kind else pydantic_ai.NativeOutput(Verdict)
            agent = pydantic_ai.Agent("openai:gpt-4o", name="judge", output_type=form, capabilities=[Durability()])
            await agent.run(message, capabilities=[History(ctx)])
        return "judged"

    async with running(chat) as tester:
        answer: Any = [call("final_result", is_fine=True)] if "tool" in kind else '{"is_fine": true}'
        await reply(tester, "chat", script(job, answer))
        assert (shown(tester), tester.output) == (["assistant judged", "end succeeded"], [])


async def test_a_guardrail_is_private_and_holds_the_text_back(job: str) -> None:
    @agents.output_guardrail
    async def check(_run: Any, _agent: Any, output: str) -> agents.GuardrailFunctionOutput:
        await agents.Runner.run(threads.openai_agent, "is it rude?")
        return agents.GuardrailFunctionOutput(None, "rude" in output)

    async def chat(ctx: Context, message: str) -> Any:
        guarded = threads.openai_agent.clone(output_guardrails=[check])
        return (await run(ctx, guarded, message, session=StateSession(ctx))).final_output

    async with running(chat) as tester:
        for message in "kind", "rude":
            await post(tester, "chat", message)
        assert (shown(tester), tester.output) == (["assistant 1: kind", "end succeeded", "end failed"], [])


@pytest.mark.full
async def test_a_handoff_and_an_mcp_error_have_results(job: str) -> None:
    command: Any = {"command": sys.executable, "args": [mcp_server.__file__, "http://SECRET:x"]}
    async with MCPServerStdio(command, client_session_timeout_seconds=WAIT_S) as server:
        expert = agents.Agent[None](name="expert", model="gpt-4o", mcp_servers=[server])

        async def chat(ctx: Context, message: str) -> None:
            await run(ctx, threads.openai_agent.clone(handoffs=[expert]), message, session=StateSession(ctx))

        async with running(chat) as tester:
            await reply(
                tester, "chat", script(job, [call("transfer_to_expert")], [call("remote_work", place=job)], "ok")
            )
            assert shown(tester) == [
                *("assistant transfer_to_expert", 'tool {"assistant": "expert"}'),
                *("assistant remote_work", f"tool error {TOOL_FAILED}", "assistant ok", "end succeeded"),
            ]


async def test_a_graph_streams_only_its_reply() -> None:
    """Its nodes are plain functions. The first one's model call is never emitted."""

    def guard(state: MessagesState) -> None:
        chat_model().invoke(state["messages"])

    def answer(state: MessagesState) -> dict[str, Any]:
        return {"messages": [chat_model().invoke(state["messages"])]}

    graph = durable(StateGraph(MessagesState).add_sequence([guard, answer]).add_edge(START, "guard").compile())

    async def chat(_: Context, message: str) -> None:
        await graph.ainvoke(ask(message))

    async with running(chat) as tester:
        await reply(tester, "chat", "x y")
        assert tester._output == dict(
            zip([(events(tester)[0].turn, n) for n in (1, 2, 3)], ["1: ", "x ", "y"], strict=True)
        )
        assert shown(tester) == ["assistant 1: x y", "end succeeded"]


@pytest.mark.full
@pytest.mark.parametrize("kind", ["per_call", "in tool"])
async def test_each_interrupt_is_one_approval(kind: str, job: str) -> None:
    """Two are open at once, and are answered one after the other."""

    @tool
    def pay(place: str) -> str:
        """Pay."""
        return "worked" if interrupt({"pay": place}, response_schema=bool) else DENIED

    graph = threads.graph(kind) if kind == "per_call" else durable(create_agent(chat_model(), [pay]))

    async def chat(_: Context, message: str) -> None:
        await graph.ainvoke(ask(message))

    async with running(chat) as tester:
        turn = await post(tester, "chat", script(job, [call("pay", place=f"{job}/{each}") for each in "ab"], "ok"))
        for approval, answer in zip(events(tester, "approval"), [True, False], strict=True):
            assert json.loads(approval.tool_calls[0].arguments)["place"] in approval.text
            await tester.advance(86_400)
            await tester.signal(turn, approval.signal, answer, sender="user")
        lines = shown(tester)
        assert lines[:5] == ["assistant pay pay", "approval pay", "approval pay", "answer true", "answer false"]
        assert sorted(lines[5:]) == ["assistant ok", "end succeeded", f"tool error {DENIED}", "tool worked"]


@pytest.mark.full
@pytest.mark.parametrize("kind", ["run_stream", "run_stream_events", "left early"])
async def test_other_readers_decide_what_is_said(kind: str, job: str) -> None:
    async def chat(ctx: Context, message: str) -> None:
        if kind == "run_stream":
            async with threads.pydantic_agent().run_stream(message, **await with_history()) as result:
                await ctx.emit((await result.get_output()).upper())
        elif kind == "run_stream_events":
            async with threads.pydantic_agent().run_stream_events(message, **await with_history()) as stream:
                await ctx.emit([each async for each in stream][-1].result.output.upper())  # type: ignore[union-attr]
        else:
            async with aclosing(threads.graph().astream(ask(message), stream_mode="updates")) as updates:
                async for update in updates:
                    if "model" in update and (text := update["model"]["messages"][0].text):
                        await ctx.emit(text.upper())
                        break

    async with running(chat) as tester:
        await reply(tester, "chat", script(job, [call("work", place=job)], "all done"))
        await reply(tester, "chat", "more")
        assert shown(tester) == [
            *("assistant work", "tool worked", "assistant ALL DONE", "end succeeded"),
            *("assistant 2: MORE", "end succeeded"),
        ]


@pytest.mark.full
@each_handler
async def test_a_broken_stream_leaves_a_history(tester: AppTester, model: ScriptedModel, task: str, job: str) -> None:
    model.hold(place := f"{job}/model/1")
    message = script(job, [say("one two"), call("work", place=job)], "a b c d e f")
    posting = asyncio.create_task(post(tester, task, message))
    await eventually("text arrives", lambda: "c " in tester.output)
    model.disconnect(place)
    await posting
    assert shown(tester)[:2] == ["assistant one two work", "tool worked"]
    assert await reply(tester, task, "more") == "2: more"


@pytest.mark.full
async def test_a_deep_agent_keeps_its_subagents_private(job: str) -> None:
    agent = durable(create_deep_agent(chat_model(), [tool(threads.work)]))
    inner = script(f"{job}/inner", [say("private"), call("work", place=job)], "found")

    async def chat(_: Context, message: str) -> Any:
        return (await agent.ainvoke(ask(message)))["messages"][-1].text

    async with running(chat) as tester:
        calls = [say("one moment"), call("task", description=inner, subagent_type="general-purpose")]
        await tester.run("chat", {"message": "title"}, user="ann")
        await reply(tester, "chat", script(job, calls, "all done"))
        assert shown(tester) == ["assistant one moment task", "tool found", "assistant all done", "end succeeded"]
        assert tester.output == ["one ", "moment", "all ", "done"]
        assert await reply(tester, "chat", "more") == "2: more"


@pytest.mark.filterwarnings("ignore:Model .* is deprecated")
@pytest.mark.parametrize("example", ["pydantic_ai_agent", "openai_agents_agent", "langgraph_agent"])
async def test_the_example_is_a_turn(example: str, job: str) -> None:
    async with AppTester(importlib.import_module(f"worker_agent.examples.{example}").app) as tester:
        turn = await post(tester, "chat", script(job, [call("refund", order=7)], "It is refunded."))
        await tester.signal(turn, events(tester, "approval")[0].signal, sender="user")
        lines = shown(tester)
        assert lines.pop(3).endswith(("refunded", "refunded."))
        assert lines == [
            "assistant refund",
            "approval refund",
            "answer true",
            "assistant It is refunded.",
            "end succeeded",
        ]


async def test_the_graph_of_the_guide_is_a_turn() -> None:
    [page] = (each for each in PAGES if page_name(each) == "frameworks/langgraph.md")
    exec(
        compile(next(iter(read_samples(page))).code, "guide", "exec", dont_inherit=True),
        names := dict[str, Any](__name__=__name__),
    )
    async with AppTester(names["app"]) as tester:
        turn = await post(tester, "chat", "Send the report.")
        [approval] = events(tester, "approval")
        await tester.signal(turn, approval.signal, sender="user")
        assert approval.text == "Send it?"
        assert shown(tester) == ["approval", "answer true", "assistant Sent.", "end succeeded"]
