"""A thread's history is valid, fits the model's window, and keeps its beginning. Some cases are others' bugs."""

import base64
import json
import logging
import time
from collections.abc import Sequence
from itertools import pairwise
from statistics import median
from typing import Any

import httpx2
import pytest

from coordinator.apps.threads.model import own_prefix
from coordinator.client import File
from coordinator.common.config.sdk import LlmSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import InvalidRequest
from tests.support.images import PNG
from tests.support.pdf import pdf_with_content, pdf_with_text
from worker_agent import App, BlockingContext, Context
from worker_agent.common.conversation.history import LEFT_OUT, SUMMARY_OPENING
from worker_agent.examples.models import ANTHROPIC_MODEL, GOOGLE_MODEL, OPENAI_MODEL
from worker_agent.runtime.llm import documents
from worker_agent.runtime.parsing.process import Output
from worker_agent.sdk.adapter import Adapter, message_entry, result_entry
from worker_agent.sdk.threads import ToolCall as StoredCall
from worker_agent.testing import AppTester, HttpError, ModelReply, ModelRequest, StandInModel, ToolCall

COMPATIBLE = "qwen3"
CLAUDE = f"anthropic:{ANTHROPIC_MODEL}"
each_api = pytest.mark.parametrize("name", [f"openai:{OPENAI_MODEL}", COMPATIBLE, CLAUDE, f"google:{GOOGLE_MODEL}"])
TOOLS = [{"type": "function", "function": {"name": "pay"}}]
NOTES = "The user is Ann."

app = App()


@app.task(serial="thread")
async def chat(ctx: Context, message: str) -> str:
    return (await ctx.llm.reply()).text


@app.task(serial="thread", summarize=False)
async def forgetful(ctx: Context, message: str) -> str:
    return (await ctx.llm.reply()).text


async def count_messages(ctx: Context, summary: str, messages: list[dict[str, Any]]) -> str:
    return f"{summary}+{len(messages)}"


@app.task(serial="thread", summarize=count_messages)
async def counting(ctx: Context, message: str) -> str:
    return (await ctx.llm.reply()).text


@app.task(serial="thread")
async def echo(ctx: Context, messages: list[dict[str, Any]]) -> dict[str, Any]:
    return {"messages": messages}


@app.task(serial="thread")
async def agent(ctx: Context, messages: list[dict[str, Any]]) -> str:
    if messages[-1]["content"] == "wait":
        await ctx.wait_for("go", senders="user", prompt="Pay 500?", outlasts_messages=True)
    if messages[-1]["content"] == "ask":
        await ctx.wait_for("go", senders="user", prompt="Pay 500?")
    while (reply := await ctx.llm.chat(messages, tools=TOOLS, stream=True)).tool_calls:
        messages.append(reply.message)
        for call in reply.tool_calls:
            size = json.loads(call["function"]["arguments"]).get("size", 1)
            messages.append({"role": "tool", "tool_call_id": call["id"], "content": "paid " * size})
    return reply.text


@pytest.fixture(autouse=True)
def _own_server(monkeypatch: pytest.MonkeyPatch, small_trust_store: None) -> None:
    """Make a bare name mean a compatible server."""
    monkeypatch.setenv("OPENAI_BASE_URL", "http://models.example/v1")


def is_for_summary(request: ModelRequest) -> bool:
    return request.prompt.startswith("<notes>")


def answer(request: ModelRequest) -> str:
    return NOTES if is_for_summary(request) else "Fine."


def running(model: StandInModel, name: str = COMPATIBLE, **settings: Any) -> AppTester:
    return AppTester(app, ClusterConfig(llm=LlmSettings(model=name, **settings)), model=model)


async def say(tester: AppTester, task: str, text: str, **options: Any) -> Any:
    return await tester.result(await tester.post(task, text, user="ann", thread="a", **options))


async def talk(tester: AppTester, task: str, count: int, tokens: int = 200) -> None:
    for number in range(count):
        await say(tester, task, f"{number}: " + "word" * tokens)


def texts(request: ModelRequest) -> list[str]:
    return [part.text for part in request.parts if part.kind in ("text", "tool_result")]


def summaries(tester: AppTester) -> list[str]:
    return [each.text for each in tester.transcript("a", user="ann") if each.type == "summary"]


def changed_starts(requests: Sequence[ModelRequest]) -> int:
    prompts = [texts(each) for each in requests if not is_for_summary(each)]
    return sum(later[: len(earlier)] != earlier for earlier, later in pairwise(prompts))


async def test_a_history_has_no_limit_on_events() -> None:
    async with AppTester(app, replay=False) as tester:
        await talk(tester, "echo", 60, tokens=1)
        assert (await say(tester, "echo", "last"))["messages"][0]["content"] == "0: word"


async def test_a_long_thread_is_summarized_for_its_user() -> None:
    model = StandInModel(default=answer)
    async with running(model, history_tokens_max=2_000) as tester:
        await talk(tester, "chat", 17)
        first, second = filter(is_for_summary, model.requests)
        assert "user: 0: word" in first.prompt
        assert NOTES in second.prompt
        assert "user: 0: word" not in second.prompt

        await say(tester, "chat", "who am I?")
        assert (model.requests[-1].parts[0].role, texts(model.requests[-1])[0]) == ("user", SUMMARY_OPENING + NOTES)
        kept = [int(text.partition(":")[0]) for text in texts(model.requests[-1]) if "word" in text]
        assert kept == list(range(kept[0], 17))
        assert f"user: {kept[0] - 1}: word" in second.prompt
        assert changed_starts(model.requests) == 2
        assert tester.tokens_used["ann"] > sum(each.input_tokens for each in model.requests)


@pytest.mark.parametrize("failure", [HttpError(400), ModelReply("The user is", fault="token_limit"), " "])
async def test_a_failed_summary_replaces_nothing(failure: Any) -> None:
    """danny-avila/LibreChat 15913, s2b-dev/smart-second-brain 435."""
    model = StandInModel(default=lambda request: failure if is_for_summary(request) else "Fine.")
    async with running(model, history_tokens_max=1_000) as tester:
        await talk(tester, "chat", 4, tokens=300)
        await say(tester, "chat", "hi")
        assert (summaries(tester), sum(map(is_for_summary, model.requests))) == ([], 1)
        assert texts(model.requests[-1])[0].startswith("0: word")


async def test_without_summaries_old_turns_are_left_out_in_blocks() -> None:
    model = StandInModel(default=answer)
    async with running(model, history_tokens_max=1_000) as tester:
        await talk(tester, "forgetful", 45, tokens=70)
    assert not any(map(is_for_summary, model.requests))
    assert texts(model.requests[-1])[0] == LEFT_OUT
    assert max(each.input_tokens for each in model.requests) < 2_100
    assert changed_starts(model.requests) <= 4


async def test_an_author_writes_the_summary_and_a_backlog_takes_several() -> None:
    async with running(StandInModel(default=answer), history_tokens_max=1_000) as tester:
        await talk(tester, "echo", 12, tokens=300)
        assert summaries(tester) == []  # No model has read it.
        await say(tester, "counting", "hi")
        assert summaries(tester) == ["+3", "+3+3", "+3+3+3", "+3+3+3+2"]


async def test_nobody_can_submit_the_summary_task() -> None:
    assert "summaries.chat" not in app.submittable()
    async with AppTester(app) as tester:
        with pytest.raises(InvalidRequest, match="cannot be submitted"):
            await tester.run("summaries.chat", {"thread": "a", "tokens_max": 1}, user="ann")


async def test_a_replay_reads_the_same_history_after_a_summary() -> None:
    model = StandInModel(default=answer)
    async with running(model, history_tokens_max=1_000) as tester:
        await say(tester, "agent", "first")
        waiting = await tester.post("agent", "wait", user="ann", thread="a")
        await talk(tester, "agent", 6)
        assert summaries(tester)
        await tester.signal(waiting, "go", sender="user")
        assert texts(model.requests[-1]) == ["first", "Fine.", "wait"]
        await say(tester, "agent", "next")
        assert texts(model.requests[-1])[:2] == [SUMMARY_OPENING + NOTES, "wait"]  # It was not finished.


@each_api
async def test_a_thread_outlasts_a_window_that_nobody_has_named(name: str) -> None:
    """mckaywrigley/chatbot-ui 386, onlook-dev/onlook 1354."""
    model = StandInModel(default=answer, context_tokens=3_000)
    async with running(model, name) as tester:
        await talk(tester, "chat", 14, tokens=400)
        assert summaries(tester)
    assert texts(model.requests[-1])[0] == SUMMARY_OPENING + NOTES
    assert len(model.refusals) <= 3


async def test_a_known_window_is_never_exceeded() -> None:
    model = StandInModel([ToolCall("pay", {"size": 50_000})], default=answer, context_tokens=4_000)
    async with running(model, window_tokens=4_000) as tester:
        await talk(tester, "agent", 3, tokens=9_000)
        await talk(tester, "agent", 12, tokens=400)
    assert model.refusals == []


@each_api
async def test_a_message_or_result_that_is_too_large_is_shortened(name: str) -> None:
    """The summary's own request is too long at first, too: anthropics/claude-code 24012."""
    model = StandInModel([ToolCall("pay", {"size": 50_000})], default=answer, context_tokens=3_000)
    async with running(model, name) as tester:
        await say(tester, "agent", "pay")
        assert "left out here" in texts(model.requests[1])[-1]
        await say(tester, "agent", "begin " + "word" * 9_000 + " end")
        await say(tester, "agent", "thanks")
        assert summaries(tester)


async def test_a_private_call_is_never_shortened() -> None:
    checking = App()

    @checking.task(serial="thread")
    async def check(ctx: Context, messages: list[dict[str, Any]]) -> str:
        return (await ctx.llm.chat([{"role": "user", "content": f"Is this safe? {messages[-1]['content']}"}])).text

    async with AppTester(checking, model=StandInModel(context_tokens=1_000)) as tester:
        with pytest.raises(Exception, match="maximum context length"):
            await say(tester, "check", "word" * 2_000)


async def test_an_edit_leaves_only_the_names_of_the_tools_and_a_reset_nothing() -> None:
    model = StandInModel([ToolCall("pay")], default=answer)
    async with running(model) as tester:
        await say(tester, "agent", "my salary is 90k")
        await say(tester, "agent", "hello", replaces=1)
        note, message = texts(model.requests[-1])
        assert (note.endswith("has not been undone: pay.]"), message) == (True, "hello")
        await tester.reset("a", user="ann")
        await say(tester, "agent", "again")
        assert texts(model.requests[-1]) == ["again"]


async def test_a_withdrawn_approval_reads_as_not_approved() -> None:
    model = StandInModel(default=answer)
    async with running(model) as tester:
        await tester.post("agent", "ask", user="ann", thread="a")
        await say(tester, "agent", "make it 50")
    _, note, _ = texts(model.requests[-1])
    assert "Pay 500?" in note
    assert "not approved and did not run" in note


AWKWARD_CALLS = [
    StoredCall("0", "pay", '{"cents": 12'),
    StoredCall("0", "functions.pay now", "[1]"),
    StoredCall("", "", ""),
    StoredCall("x|" * 50, "pay", '{"cents": NaN, "more": 1e999}'),
]


@each_api
async def test_no_stored_call_breaks_its_thread(name: str) -> None:
    """Also for another client than ctx.llm. letta-ai/letta 3273."""
    storing = App()
    storing.include(app)

    @storing.task(serial="thread")
    async def store(ctx: Context, message: str) -> None:
        await Adapter(ctx).show(
            "calls", 1, [message_entry(AWKWARD_CALLS), result_entry("0", " "), result_entry("?", 1)]
        )

    model = StandInModel(default=answer)
    async with AppTester(storing, ClusterConfig(llm=LlmSettings(model=name)), model=model) as tester:
        for task in ("store", "store", "agent"):
            await say(tester, task, "hi")
        messages = (await say(tester, "echo", "hi"))["messages"]
        async with httpx2.AsyncClient(headers={"Authorization": "Bearer any"}) as client:
            for other in (COMPATIBLE, "gpt-4.1"):
                await client.post(f"{model.url}/v1/chat/completions", json={"model": other, "messages": messages})
    assert (model.refusals, len(model.requests)) == ([], 3)


def refuse_files(request: ModelRequest) -> str | HttpError:
    return HttpError(400, "Invalid image.") if any(each.kind == "file" for each in request.parts) else "Fine."


@each_api
async def test_an_image_that_the_provider_refuses_fails_at_most_its_own_turn(name: str) -> None:
    model = StandInModel(["A cat."], default=refuse_files)
    async with running(model, name) as tester:
        await say(tester, "chat", "look", attachments=[File(PNG, "image/png")])
        with pytest.raises(Exception, match="Invalid image"):
            await say(tester, "chat", "and this", attachments=[File(PNG + b"refused", "image/png")])
        assert await say(tester, "chat", "hello?") == "Fine."


async def test_a_server_that_wants_alternating_roles_gets_them() -> None:
    def insist(request: ModelRequest) -> str | HttpError:
        roles = [each["role"] for each in request.body["messages"]]
        is_repeated = any(first == second for first, second in pairwise(roles))
        return HttpError(400, "Conversation roles must alternate") if is_repeated else "Fine."

    async with running(StandInModel(default=insist)) as tester:
        await say(tester, "echo", "unanswered")
        assert await say(tester, "chat", "hello?") == "Fine."


@each_api
async def test_a_pdf_reaches_the_model_as_a_document_or_as_text(name: str) -> None:
    pytest.importorskip("pypdf")
    pdf = pdf_with_text("The total is 42.")
    model = StandInModel(["Fine."], default=refuse_files)
    async with running(model, name) as tester:
        await say(tester, "chat", "read this", attachments=[File(pdf, "application/pdf", "bill.pdf")])
        encoded = [each.text for each in model.requests[0].parts if each.kind == "file"]
        files = [base64.b64decode(each.replace("-", "+").replace("_", "/")) for each in encoded]
        assert files == ([] if name == COMPATIBLE else [pdf])
        await say(tester, "chat", "the total?")
    assert "[Attached file bill.pdf (application/pdf)]\n[Page 1]\nThe total is 42." in texts(model.requests[-1])


@pytest.mark.parametrize("media_type", ["application/pdf", "image/png"])
async def test_a_file_that_was_refused_is_not_sent_again(media_type: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A new file is still sent."""
    monkeypatch.setattr(documents, "run_program", lambda *_: Output(b"Rent is due", has_succeeded=True))
    start = b"%PDF" if media_type == "application/pdf" else PNG
    model = StandInModel(["Fine.", HttpError(400, "This file is damaged.")], default="Fine.")
    async with running(model, "openai:gpt-4o") as tester:
        await say(tester, "chat", "read this", attachments=[File(start + b"old", media_type)])
        await say(tester, "chat", "and now?")
        await say(tester, "chat", "and this?", attachments=[File(start + b"new", media_type)])
    assert [[part.kind for part in each.parts].count("file") for each in model.requests] == [1, 1, 0, 1]


async def test_a_hostile_pdf_costs_only_its_own_text(monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("pypdf")
    monkeypatch.setattr("worker_agent.runtime.parsing.process.CPU_S_MAX", 1)
    endless = pdf_with_content(b"BT /F1 1 Tf (a) Tj ET " * 2_000_000)
    model = StandInModel(default=answer)
    async with running(model) as tester:
        files = [File(endless, "application/pdf"), File(b"%PDF-1.4 damaged", "application/pdf")]
        await say(tester, "chat", "read these", attachments=files)
    assert [documents.NO_TEXT in each for each in texts(model.requests[0])] == [False, True, True]


async def test_a_replay_gets_the_same_text_of_a_pdf(monkeypatch: pytest.MonkeyPatch) -> None:
    """An upgrade of pypdf must not pause a turn that waits."""
    reading = App()

    @reading.task(serial="thread")
    async def read(ctx: Context, message: str) -> str:
        assert ctx.thread
        messages = await ctx.thread.history(pdf_as_text=True)
        await ctx.llm.chat(messages)
        await ctx.sleep(86_400)
        return str(messages[0]["content"][1]["text"])

    versions = iter(range(1, 100))

    async def text_of(*_: object) -> str:
        return f"version {next(versions)}"

    monkeypatch.setattr(documents.DocumentTexts, "text_of", text_of)
    config = ClusterConfig(llm=LlmSettings(model=COMPATIBLE))
    async with AppTester(reading, config, model=StandInModel(default=answer)) as tester:
        turn = await tester.post("read", "hi", user="ann", thread="a", attachments=[File(b"%PDF", "application/pdf")])
        await tester.advance(86_400)
        assert (await tester.result(turn)).endswith("version 1")


async def test_without_pypdf_the_model_is_not_told_that_a_pdf_is_scanned(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(documents, "find_spec", lambda _: None)
    model = StandInModel(default=answer)
    async with running(model) as tester:
        await say(tester, "chat", "read this", attachments=[File(pdf_with_text("42"), "application/pdf")])
    assert texts(model.requests[0])[-1].endswith(documents.NO_READER)


async def test_attachments_are_saved_inside_the_workspace_whatever_their_names() -> None:
    saving = App()

    @saving.task(serial="thread")
    async def save(ctx: Context, message: str) -> list[tuple[str, str]]:
        assert ctx.thread
        async with ctx.workspace() as workspace:
            paths = await ctx.thread.save_attachments(workspace)
            return [(each.split("/", 2)[2], (await workspace.read(each)).decode()) for each in paths]

    names = ["../../MEMORY.md", "MEMORY.md", "..", "a b;.csv"]
    files = [File(str(number).encode(), "text/plain", name) for number, name in enumerate(names)]
    async with AppTester(saving) as tester:
        saved = await say(tester, "save", "here", attachments=files)
    assert saved == [["MEMORY.md", "0"], ["MEMORY.md", "1"], ["file", "2"], ["a_b_.csv", "3"]]


async def test_a_plain_handler_saves_attachments_and_writes_to_another_thread() -> None:
    plain = App()

    @plain.task(serial="thread")
    def forward(ctx: BlockingContext, message: str) -> str:
        assert ctx.thread
        with ctx.workspace() as workspace:
            [path] = ctx.thread.save_attachments(workspace)
            content = workspace.read(path).decode()
        other = ctx.threads.get("b")
        other.say(f"from {ctx.thread.id}: {content}")
        return other.key("note")

    async with AppTester(plain) as tester:
        turn = await tester.post("forward", "here", user="ann", thread="a", attachments=[File(b"42", "text/plain")])
        assert await tester.result(turn) == own_prefix("b") + "note"
        assert [each.text for each in tester.transcript("b", user="ann")] == ["from a: 42"]


@pytest.mark.campaign
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", [f"openai:{OPENAI_MODEL}", CLAUDE])
async def test_a_thousand_turns_stay_cached_and_cheap(name: str) -> None:
    """A turn has about 300 tokens. The CPU time is that of the handler and the owner, without the stand-in's thread."""
    model = StandInModel(default=lambda request: NOTES * 300 if is_for_summary(request) else "Fine" * 250)
    cpu_ms = []
    async with AppTester(app, ClusterConfig(llm=LlmSettings(model=name)), model=model, replay=False) as tester:
        for number in range(1_000):
            started_s = time.thread_time()
            await say(tester, "chat", f"{number}: " + "word" * 50)
            cpu_ms.append(1_000 * (time.thread_time() - started_s))
            model.requests.clear()
    usages = [each.usage for each in tester.model_calls]
    cached_share = sum(each.cached_tokens for each in usages) / sum(each.input_tokens for each in usages)
    # The history grows and shrinks about every 75 turns, so single turns say little.
    tenth_ms = median(cpu_ms[5:15])
    early_ms = median(cpu_ms[100:250])
    late_ms = median(cpu_ms[-150:])
    logging.warning("cached: %.3f; CPU ms: %.1f, %.1f, %.1f", cached_share, tenth_ms, early_ms, late_ms)
    assert cached_share >= 0.9
    assert late_ms <= 1.5 * early_ms
