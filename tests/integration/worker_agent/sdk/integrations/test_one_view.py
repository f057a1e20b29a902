"""`ctx.llm` and every adapter tell a model the same things, whatever has happened in a thread."""

from __future__ import annotations

import asyncio
import json
import random
from collections.abc import Callable, Sequence
from functools import partial
from itertools import pairwise
from typing import Any

import agents
import pydantic_ai
import pytest

from coordinator.client import File
from coordinator.common.config.sdk import LlmSettings
from tests.integration.worker_agent.sdk.integrations.test_long_threads import TURNS, Chat, answer, look, pay, turn_of
from tests.support.apps.frameworks.threads import FRAMEWORKS, SYSTEM
from tests.support.images import PNG
from tests.support.pdf import pdf_with_text
from tests.support.waiting import eventually
from worker_agent import Context, PermanentError, current_context
from worker_agent.common.conversation.budget import text_tokens
from worker_agent.common.conversation.history import STOPPED, SUMMARY_OPENING
from worker_agent.common.conversation.tool_results import NOT_BEGUN, UNANSWERED
from worker_agent.integrations.common.approvals import DENIED
from worker_agent.integrations.openai_agents import StateSession, repeatable, run
from worker_agent.integrations.pydantic_ai import Durability
from worker_agent.integrations.pydantic_ai.model import ConfiguredModel
from worker_agent.runtime.llm.silence import NO_REPLY, ONLY_TOOLS
from worker_agent.sdk import adapter
from worker_agent.sdk.internals import Internals
from worker_agent.testing import Hold, HttpError, ModelReply, ModelRequest, StandInModel, ToolCall

PHOTO = File(PNG, "image/png")
TOOLS = [{"type": "function", "function": {"name": name}} for name in ("look", "pay")]
PAYMENT = ToolCall("pay", {"amount": 5})
ACTIONS = [
    *("message", "photo", "tool", "long", "edit", "reset", "notice", "reminder", "canned", "stop", "refusal", "crash"),
    *("approve", "deny", "withdraw", "stop at approval", "rejected"),
]
each_caller = pytest.mark.parametrize("framework", [*FRAMEWORKS, "ctx.llm"])


async def own_loop(ctx: Context, _message: str) -> None:
    messages = [{"role": "system", "content": SYSTEM}, *await ctx.history()]
    while (reply := await ctx.llm.chat(messages, tools=TOOLS, stream=True, model="openai:gpt-4o")).tool_calls:
        messages.append(reply.message)
        for call in reply.tool_calls:
            if call["function"]["name"] == "look":
                result = await ctx.step("look", look)
            else:
                decision = await adapter.Adapter(ctx).approval(
                    "pay", [adapter.ToolCall(call["id"], **call["function"])]
                )
                result = pay(5) if decision and decision.value else DENIED
            messages.append({"role": "tool", "tool_call_id": call["id"], "content": result})


def make_turn(framework: str) -> Callable[[Context, str], Any]:
    agent_turn = TURNS[framework]() if framework in TURNS else own_loop

    async def turn(ctx: Context, message: str) -> None:
        if not ctx.thread:
            await ctx.threads.get("a").say(message, is_notice=message.startswith("notice"))
        elif message.startswith("canned"):
            await ctx.emit("We open at nine.")
        else:
            await agent_turn(ctx, message)
        if ctx.thread and message.startswith("rejected"):
            await Internals(ctx).refuse_turn()
        if message.startswith("crash"):
            raise PermanentError("after the reply")

    return turn


async def post(chat: Chat, text: str, **options: Any) -> str:
    return await chat.post("chat", text, user="ann", thread="a", **options)


async def stop(chat: Chat) -> None:
    """Stop the latest turn."""
    turn = [each.turn for each in chat.transcript("a", user="ann") if each.type == "user"][-1]
    chat.cancel(turn)
    await chat.advance(0)


async def stop_in_reply(chat: Chat, text: str) -> None:
    hold = Hold()
    chat.model.script.append(ModelReply("Once upon", hold=hold))
    posting = asyncio.ensure_future(post(chat, text, attachments=[PHOTO]))
    await hold.wait()
    await eventually("text arrives", lambda: "Once" in str(chat.output))
    await stop(chat)
    await posting


async def act(chat: Chat, action: str, number: int) -> None:
    text = f"{action} {number}"
    match action:
        case "message" | "canned" | "crash" | "rejected":
            await post(chat, text)
        case "photo":
            await post(chat, text, attachments=[PHOTO])
        case "long":
            await post(chat, text + " word" * 4_400)
        case "tool":
            chat.model.script.append(ToolCall("look"))
            await post(chat, text)
        case "edit":
            positions = [
                each.position for each in chat.transcript("a", user="ann", view="visible") if each.type == "user"
            ]
            await post(chat, text, replaces=random.Random(number).choice(positions[-3:] or [0]))
        case "reset":
            await chat.reset("a", user="ann")
        case "notice" | "reminder":
            await chat.run("chat", {"message": text}, user="ann")
        case "stop":
            await stop_in_reply(chat, text)
        case "refusal":
            chat.model.script.append(HttpError(403))
            await post(chat, text, attachments=[PHOTO])
        case _:
            chat.model.script.append(PAYMENT)
            turn = await post(chat, text)
            if action == "stop at approval":
                await stop(chat)
            elif action == "withdraw":
                await post(chat, "make it less")
            else:
                (signal,) = chat.waits_for(turn)
                await chat.signal(turn, signal, action == "approve", sender="user")


def outline(request: ModelRequest) -> list[str]:
    """Return what a request says, apart from the layout of arguments and a framework's own words for a denial."""
    lines = []
    for part in request.parts:
        if part.kind not in ("text", "file", "tool_call", "tool_result"):
            continue
        text = str(json.loads(part.text)) if part.kind == "tool_call" else part.text
        text = DENIED if text.startswith("User rejected") else text
        lines.append(f"{part.role} {part.kind} {text:.200} ({len(text)})")
    return lines


async def play(framework: str, actions: Sequence[str]) -> list[list[str]]:
    """Return the agent's last request after each action."""
    requests = []
    async with Chat(partial(make_turn, framework), tokens_max=10_000, replay=False) as chat:
        for number, action in enumerate(["message", *actions, "message"]):
            await act(chat, action, number)
            requests.append(outline(chat.request))
        assert not chat.model.refusals
    return requests


@pytest.mark.parametrize("seed", [0, *(pytest.param(each, marks=pytest.mark.campaign) for each in range(1, 30))])
async def test_every_model_reads_the_same(seed: int) -> None:
    actions = [*ACTIONS, "long", "long"]
    random.Random(seed).shuffle(actions)
    expected = await play("ctx.llm", actions)
    for framework in FRAMEWORKS:
        for number, request in enumerate(await play(framework, actions)):
            assert request == expected[number], f"{framework} after {actions[:number]}"


@each_caller
async def test_a_stopped_turn_keeps_its_message_its_photo_and_its_reply(framework: str) -> None:
    async with Chat(partial(make_turn, framework)) as chat:
        await stop_in_reply(chat, "x" * 17_500)
        await act(chat, "stop at approval", 1)
        await chat.say("shorter")
        message, reply, _, result, _ = chat.texts
        assert (len(message), reply[:4], result) == (17_500, "Once", UNANSWERED)
        assert reply.endswith(STOPPED)
        assert [part.kind for part in chat.request.parts].count("file") == 1


@each_caller
async def test_files_that_are_left_out_keep_their_names(framework: str) -> None:
    """After two failed turns, a model gets no earlier file."""
    files = [File(b"a note", "text/plain", "note.txt"), File(PHOTO.content, "image/png", "receipt.png")]
    async with Chat(partial(make_turn, framework)) as chat:
        await chat.say("see these", attachments=files)
        for number in range(2):
            await act(chat, "crash", number)
        for text in "which files?", "again":
            await chat.say(text)
            names = ["[Attached file note.txt (text/plain)]", "[Attached file receipt.png (image/png)]"]
            assert chat.texts[:4] == ["see these", *names, "Fine."]


@each_caller
async def test_the_first_question_about_a_long_file_gets_all_of_it(framework: str) -> None:
    async with Chat(partial(make_turn, framework), replay=False) as chat:
        await chat.say("hi")
        await chat.say("read this", attachments=[File(b"x" * 143_000, "text/plain")])
        await chat.say("what does it say?")
        assert chat.texts[0].startswith(SUMMARY_OPENING)
        assert any("x" * 143_000 in each for each in chat.texts)


@each_caller
async def test_a_model_that_needs_alternating_roles_refuses_once(framework: str) -> None:
    """As in Mistral's templates, tool calls and results do not count. NousResearch/hermes-agent 74087."""
    refused = []

    def insist(request: ModelRequest) -> str | HttpError:
        roles = [each["role"] for each in request.body["input"] if each.get("role") in ("user", "assistant")]
        if any(first == second for first, second in pairwise(["assistant", *roles])):
            refused.append(roles)
            return HttpError(400, "Conversation roles must alternate")
        return "Fine."

    async with Chat(partial(make_turn, framework), StandInModel(default=insist), replay=False) as chat:
        for number, action in enumerate(["reminder", "notice", "photo", "reminder", "withdraw"]):
            await act(chat, action, number)
        await chat.say("hello?")
        assert len(refused) == 1
        assert [part.kind for part in chat.request.parts].count("file") == 1


@each_caller
@pytest.mark.parametrize("silence", ["", "\n\n", ModelReply(reasoning="Hm.")], ids=["empty", "blank", "reasoning"])
async def test_the_user_is_told_that_the_model_has_said_nothing(framework: str, silence: str | ModelReply) -> None:
    """Pydantic AI first asks once more. No later prompt has an empty message."""
    silences = [silence] * (2 if framework == "pydantic_ai" else 1)
    only_tools = ONLY_TOOLS.format(names="look")
    model = StandInModel([*silences, ToolCall("look"), *silences], default=answer)
    async with Chat(partial(make_turn, framework), model) as chat:
        for text in "hi", "look":
            await post(chat, text)
        told = [each.text for each in chat.transcript("a", user="ann") if each.type in ("assistant", "end")]
        assert [each.strip() for each in told if each.strip()] == [NO_REPLY, only_tools]
        await chat.say("well?")
        await chat.say("thanks")
        assert chat.texts == ["hi", "look", "seen ", only_tools, "well?", "Fine.", "thanks"]


async def send(to: str) -> str:
    """Send a mail, if the user approves it."""
    ctx = current_context()
    if to != "me":
        await ctx.wait_for(to, senders="user", prompt=f"Send to {to}?")
    return await ctx.step("send", lambda: "Sent.")


def mail_turn(framework: str) -> Callable[[Context, str], Any]:
    if framework == "openai_agents":
        mailer = agents.Agent[None](name="a", model="gpt-4o", tools=[repeatable(agents.function_tool(send))])
        return lambda ctx, message: run(ctx, mailer, message, session=StateSession(ctx))
    tools = [pydantic_ai.Tool(send, durable=False, sequential=True)]
    agent = pydantic_ai.Agent("openai:gpt-4o", name="a", tools=tools, capabilities=[Durability()])
    return turn_of(agent)


@pytest.mark.parametrize("framework", ["pydantic_ai", "openai_agents"])
@pytest.mark.parametrize("is_stopped", [False, True])
async def test_drafts_that_were_not_approved_have_not_been_sent(framework: str, is_stopped: bool) -> None:
    calls = [ToolCall("send", {"to": name}) for name in ("me", "bob", "eve")]
    async with Chat(
        partial(mail_turn, framework), StandInModel([ModelReply(tool_calls=calls)], default=answer)
    ) as chat:
        await post(chat, "write to us all")
        if is_stopped:
            await stop(chat)
        await chat.say("be more polite")
        _, sent, asked, waiting, _ = chat.texts
        assert (sent, waiting) == ("Sent.", NOT_BEGUN)
        assert "Send to bob?" in asked
        assert "not approved and did not run." in asked


async def write_before_question(chat: Chat, call: ToolCall) -> None:
    """Send a second message while the model decides on a call. That message's turn runs while the question is open."""
    hold = Hold()
    chat.model.script.append(ModelReply(tool_calls=[call], hold=hold))
    first = asyncio.ensure_future(post(chat, "do it"))
    await hold.wait()
    second = asyncio.ensure_future(post(chat, "thanks"))
    await eventually("it is stored", lambda: any(each.text == "thanks" for each in chat.transcript("a", user="ann")))
    hold.release()
    await asyncio.gather(first, second)


@pytest.mark.parametrize("framework", ["pydantic_ai", "openai_agents"])
async def test_a_tool_that_is_still_asking_has_not_acted(framework: str) -> None:
    async with Chat(partial(mail_turn, framework)) as chat:
        await write_before_question(chat, ToolCall("send", {"to": "bob"}))
        _, asked, _ = chat.texts
        assert "not approved and did not run." in asked


@each_caller
async def test_a_call_that_still_needs_its_approval_has_not_run(framework: str) -> None:
    async with Chat(partial(make_turn, framework)) as chat:
        await write_before_question(chat, PAYMENT)
        assert chat.texts == ["do it", UNANSWERED, "thanks"]


async def test_a_finished_step_of_a_hand_written_loop_outlasts_a_stop() -> None:
    """The step has not returned its tool's message."""
    model = StandInModel([ModelReply(tool_calls=[ToolCall("look"), PAYMENT])], default=answer)
    async with Chat(lambda: own_loop, model) as chat:
        await post(chat, "look and pay")
        await stop(chat)
        await chat.say("well?")
        _, looked, paid, _ = chat.texts
        assert looked.endswith("have taken effect: look.")
        assert paid == UNANSWERED


async def test_the_transcript_does_not_bring_back_a_cleared_conversation() -> None:
    def clearing_turn() -> Callable[[Context, str], Any]:
        agent_turn = TURNS["openai_agents"]()
        return lambda ctx, text: StateSession(ctx).clear_session() if text == "forget" else agent_turn(ctx, text)

    async with Chat(clearing_turn) as chat:
        for text in "secret", "forget", "one", "two":
            await chat.say(text)
        assert chat.texts == ["one", "Fine.", "two"]


async def test_an_older_claude_goes_on_after_a_call_whose_thinking_is_gone() -> None:
    """It wants thinking at the start of an open tool loop, and the transcript has no signatures."""

    def claude_turn() -> Callable[[Context, str], Any]:
        agent = pydantic_ai.Agent(
            "anthropic:claude-haiku-4-5",
            name="a",
            tools=[pydantic_ai.Tool(pay, requires_approval=True)],
            model_settings={"thinking": "low"},
            capabilities=[Durability()],
        )
        return turn_of(agent)

    async with Chat(
        claude_turn, StandInModel([ModelReply(reasoning="Hm.", tool_calls=[PAYMENT])], default=answer)
    ) as chat:
        await post(chat, "pay")
        await chat.say("make it less")
        assert chat.texts[-1] == "make it less"


def configured_turn() -> Callable[[Context, str], Any]:
    agent = pydantic_ai.Agent(name="a", tools=[look], capabilities=[ConfiguredModel(), Durability()])
    return turn_of(agent)


async def test_each_configured_model_gets_a_pdf_in_the_form_that_it_takes() -> None:
    """Pydantic AI refuses to send one to Azure's Chat Completions. The two models differ only in their prefixes."""
    llm = LlmSettings(model="azure:gpt-4o", fallback=("openai:gpt-4o",))
    async with Chat(configured_turn, StandInModel([HttpError(503)], default=answer), llm=llm) as chat:
        await chat.say("read this", attachments=[File(pdf_with_text("Rent is due"), "application/pdf")])
        at_azure, at_openai = chat.model.requests
        assert "Rent is due" in at_azure.parts[-1].text
        assert at_openai.parts[-1].kind == "file"


async def test_a_long_result_is_shortened_to_the_window_of_a_configured_model() -> None:
    """Ollama would silently drop the beginning of the prompt."""
    llm = LlmSettings(model="ollama:qwen3", window_tokens=4_000)
    model = StandInModel([ToolCall("look", {"size": 10_000})], default=answer)
    async with Chat(configured_turn, model, llm=llm) as chat:
        await chat.say("look")
        _, result = chat.texts
        assert text_tokens(result) < llm.window_tokens
