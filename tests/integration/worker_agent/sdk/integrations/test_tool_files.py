"""The files that a tool returns stay files, with `ctx.llm` and in every framework."""

from __future__ import annotations

import asyncio
import base64
import json
import os
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, TypedDict

import agents
import pydantic
import pydantic_ai
import pytest
from agents.mcp import MCPServer
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware, wrap_tool_call
from langchain.tools import ToolRuntime
from langchain_anthropic import ChatAnthropic
from langchain_core.messages import ToolMessage
from langchain_core.runnables import RunnableConfig
from langchain_core.tools import tool
from langchain_google_genai import ChatGoogleGenerativeAI
from mcp import types as mcp_types

from coordinator.client import File
from coordinator.common.config.sdk import LlmSettings
from coordinator.common.console.formatting import size
from tests.integration.worker_agent.sdk.integrations.test_long_threads import TURNS, Chat, answer, pay, turn_of
from tests.support.apps.frameworks.threads import FRAMEWORKS, chat_model
from tests.support.images import PNG
from tests.support.pdf import pdf_with_text
from worker_agent import Context, PermanentError
from worker_agent.examples.models import ANTHROPIC_MODEL, GOOGLE_MODEL
from worker_agent.integrations.langgraph import durable
from worker_agent.integrations.openai_agents import StateSession, repeatable, run
from worker_agent.integrations.pydantic_ai import Durability
from worker_agent.integrations.pydantic_ai.messages import answer_calls, dump, stored_content
from worker_agent.sdk import adapter
from worker_agent.testing import Hold, ModelReply, ModelRequest, StandInModel, ToolCall

PDF = pdf_with_text("Total: 5")
PNG_DATA = base64.b64encode(PNG).decode()
PDF_DATA = base64.b64encode(PDF).decode()
PNG_URL = f"data:image/png;base64,{PNG_DATA}"
PDF_URL = f"data:application/pdf;base64,{PDF_DATA}"
IMAGE_MARK = f"[File without a name (image/png, {size(len(PNG))})]"
PDF_MARK = f"[File bill.pdf (application/pdf, {size(len(PDF))})]"
SHOWN = f"Scanned.\n{IMAGE_MARK}\n{PDF_MARK}"
TOOLS = [{"type": "function", "function": {"name": name}} for name in ("scan", "pay")]

IMAGE = pydantic_ai.BinaryContent(PNG, media_type="image/png")
BILL = pydantic_ai.BinaryContent(PDF, media_type="application/pdf", identifier="bill.pdf")
TEXT_BLOCK = {"type": "text", "text": "Scanned."}
IMAGE_BLOCK = {"type": "image", "base64": PNG_DATA, "mime_type": "image/png"}
PDF_BLOCK = {"type": "file", "base64": PDF_DATA, "mime_type": "application/pdf", "filename": "bill.pdf"}
IMAGE_OUTPUT = agents.ToolOutputImage(image_url=PNG_URL)
PDF_OUTPUT = agents.ToolOutputFileContent(file_data=PDF_URL, filename="bill.pdf")
RECORDING = b"RIFF" * 50_000
RECORDING_DATA = base64.b64encode(RECORDING).decode()
AUDIO_BLOCK = {"type": "audio", "base64": RECORDING_DATA, "mime_type": "audio/wav"}
CHAT_IMAGE = {"type": "image_url", "image_url": {"url": PNG_URL}}
CHAT_PDF = {"type": "file", "file": {"filename": "bill.pdf", "file_data": PDF_URL}}
OLDER_PDF = {
    "type": "file",
    "source_type": "base64",
    "data": PDF_DATA,
    "mime_type": "application/pdf",
    "metadata": {"filename": "bill.pdf"},
}
MCP_RESULT = mcp_types.CallToolResult.model_validate(
    {
        "content": [
            TEXT_BLOCK,
            {"type": "image", "data": PNG_DATA, "mimeType": "image/png"},
            {
                "type": "resource",
                "resource": {"uri": "file:///bills/bill.pdf", "mimeType": "application/pdf", "blob": PDF_DATA},
            },
        ]
    }
)

Turn = Callable[[Context, str], Any]


def scanner(result: Any) -> Callable[[], Any]:
    async def scan() -> Any:
        """Scan the bill."""
        return result

    return scan


def pydantic_turn(result: Any, model: str = "openai:gpt-4o", **options: Any) -> Turn:
    tools = [pydantic_ai.Tool(scanner(result), **options), pydantic_ai.Tool(pay, requires_approval=True)]
    return turn_of(pydantic_ai.Agent(model, name="a", tools=tools, capabilities=[Durability()]))


class Scanner(MCPServer):
    name = "scanner"

    async def connect(self) -> None: ...

    async def cleanup(self) -> None: ...

    async def list_prompts(self) -> Any: ...

    async def get_prompt(self, *_: Any, **__: Any) -> Any: ...

    async def list_tools(self, *_: Any, **__: Any) -> list[mcp_types.Tool]:
        return [mcp_types.Tool.model_validate({"name": "scan", "inputSchema": {"type": "object"}})]

    async def call_tool(self, *_: Any, **__: Any) -> mcp_types.CallToolResult:
        return MCP_RESULT


def openai_turn(result: Any, decorate: Callable[[Any], Any] = lambda each: each) -> Turn:
    agent = agents.Agent[None](name="a", model="gpt-4o", tools=[agents.function_tool(pay, needs_approval=True)])
    if result is MCP_RESULT:
        agent.mcp_servers = [Scanner()]
    else:
        agent.tools.append(decorate(agents.function_tool(scanner(result))))
    return lambda ctx, message: run(ctx, agent, message, session=StateSession(ctx))


def graph_turn(result: Any, make_model: Callable[[], Any] = chat_model) -> Turn:
    middleware: Any = [HumanInTheLoopMiddleware({"pay": True})]
    graph = durable(create_agent(make_model(), [tool(scanner(result)), tool(pay)], middleware=middleware))
    return lambda _, message: graph.ainvoke({"messages": [("user", message)]})


def own_turn(result: Any) -> Turn:
    async def turn(ctx: Context, _message: str) -> None:
        messages = await ctx.history()
        while (reply := await ctx.llm.chat(messages, tools=TOOLS, stream=True, model="openai:gpt-4o")).tool_calls:
            (call,) = reply.tool_calls
            if call["function"]["name"] == "pay":
                await adapter.Adapter(ctx).approval("pay", [adapter.ToolCall(call["id"], **call["function"])])
            messages += [reply.message, {"role": "tool", "tool_call_id": call["id"], "content": result}]

    return turn


CALLERS = {
    "pydantic_ai": partial(pydantic_turn, ["Scanned.", IMAGE, BILL]),
    "openai_agents": partial(openai_turn, [agents.ToolOutputText(text="Scanned."), IMAGE_OUTPUT, PDF_OUTPUT]),
    "langgraph": partial(graph_turn, [TEXT_BLOCK, IMAGE_BLOCK, PDF_BLOCK]),
    "ctx.llm": partial(own_turn, [TEXT_BLOCK, CHAT_IMAGE, CHAT_PDF]),
}
OTHER_FORMS = {
    "ToolReturn": partial(pydantic_turn, pydantic_ai.ToolReturn("Scanned.", content=[IMAGE, BILL])),
    "no step": partial(pydantic_turn, ["Scanned.", pydantic_ai.ImageUrl(PNG_URL), BILL], durable=False),
    "older blocks": partial(
        graph_turn,
        [TEXT_BLOCK, {"type": "image", "source_type": "base64", "data": PNG_DATA, "mime_type": "image/png"}, OLDER_PDF],
    ),
    "mixed outputs": partial(openai_turn, ["Scanned.", IMAGE_OUTPUT, PDF_OUTPUT]),
    "mixed outputs, no step": partial(openai_turn, ("Scanned.", IMAGE_OUTPUT, PDF_OUTPUT), repeatable),
    "mixed blocks": partial(graph_turn, ["Scanned.", IMAGE_BLOCK, PDF_BLOCK]),
    "MCP": partial(openai_turn, MCP_RESULT),
    "MCP in ctx.llm": partial(own_turn, MCP_RESULT.model_dump(mode="json", by_alias=True)["content"]),
}


class Scan(pydantic.BaseModel):
    total: int
    pages: list[pydantic_ai.BinaryContent]


class ScanModel(pydantic.BaseModel):
    total: int
    pages: list[Any]


@dataclass
class ScanData:
    total: int
    pages: list[Any]


class ScanTuple(NamedTuple):
    total: int
    pages: list[Any]


class ScanMessage(TypedDict):
    role: str
    tool_call_id: str
    content: ScanData


def own_step_turn(result: ScanData) -> Turn:
    def scan(call_id: str, content: ScanData) -> ScanMessage:
        return {"role": "tool", "tool_call_id": call_id, "content": content}

    async def turn(ctx: Context, _message: str) -> None:
        messages: list[Any] = await ctx.history()
        while (reply := await ctx.llm.chat(messages, tools=TOOLS, stream=True, model="openai:gpt-4o")).tool_calls:
            messages += [reply.message, await ctx.step("scan", scan, reply.tool_calls[0]["id"], result)]

    return turn


OBJECTS = {
    "pydantic_ai dataclass": partial(pydantic_turn, ScanData(5, [IMAGE, BILL])),
    "openai_agents model": partial(openai_turn, ScanModel(total=5, pages=[IMAGE_OUTPUT, PDF_OUTPUT])),
    "openai_agents dataclass": partial(openai_turn, ScanData(5, [IMAGE_OUTPUT, PDF_OUTPUT])),
    "openai_agents named tuple": partial(openai_turn, ScanTuple(5, [IMAGE_OUTPUT, PDF_OUTPUT])),
    "langgraph model": partial(graph_turn, ScanModel(total=5, pages=[IMAGE_BLOCK, PDF_BLOCK])),
    "langgraph dataclass": partial(graph_turn, ScanData(5, [IMAGE_BLOCK, PDF_BLOCK])),
    "langgraph named tuple": partial(graph_turn, ScanTuple(5, [IMAGE_BLOCK, PDF_BLOCK])),
    "ctx.llm model": partial(own_turn, ScanModel(total=5, pages=[CHAT_IMAGE, CHAT_PDF])),
    "ctx.llm dataclass from a step": partial(own_step_turn, ScanData(5, [CHAT_IMAGE, CHAT_PDF])),
}
NESTED = {
    "pydantic_ai dict": partial(pydantic_turn, {"total": 5, "pages": [IMAGE, BILL]}),
    "pydantic_ai model": partial(pydantic_turn, Scan(total=5, pages=[IMAGE, BILL])),
    "pydantic_ai model, no step": partial(pydantic_turn, Scan(total=5, pages=[IMAGE, BILL]), durable=False),
    "openai_agents dict": partial(openai_turn, {"total": 5, "pages": [IMAGE_OUTPUT, PDF_OUTPUT]}),
    "langgraph dict": partial(graph_turn, {"total": 5, "pages": [IMAGE_BLOCK, PDF_BLOCK]}),
}
RECORDINGS = {
    "audio": partial(graph_turn, [AUDIO_BLOCK, IMAGE_BLOCK]),
    "video": partial(graph_turn, [AUDIO_BLOCK | {"type": "video", "mime_type": "video/mp4"}, IMAGE_BLOCK]),
    "ToolMessage": partial(graph_turn, ToolMessage([AUDIO_BLOCK, IMAGE_BLOCK], tool_call_id="scan")),
    "pydantic_ai": partial(
        pydantic_turn, [{"call": pydantic_ai.BinaryContent(RECORDING, media_type="audio/wav")}, IMAGE]
    ),
}


def files_of(request: ModelRequest) -> list[str]:
    return [part.name for part in request.parts if part.kind == "file"]


def assert_no_bytes_as_text(model: StandInModel) -> None:
    texts = [part.text for request in model.requests for part in request.parts if part.kind != "file"]
    assert not [text for text in texts if PNG_DATA[:10] in text or PDF_DATA[:6] in text or RECORDING_DATA[:16] in text]


def assert_has_files(request: ModelRequest) -> None:
    assert files_of(request) == ["image/png", "application/pdf"]
    assert "bill.pdf" in json.dumps(request.body)


@pytest.mark.parametrize("caller", [*CALLERS, *OTHER_FORMS])
async def test_files_outlast_a_withdrawn_approval(caller: str) -> None:
    """The transcript has marks and attachments, and a turn that is rebuilt from it has the files."""
    model = StandInModel([ToolCall("scan"), ToolCall("pay", {"amount": 5})], default=answer)
    async with Chat((CALLERS | OTHER_FORMS)[caller], model) as chat:
        await chat.post("chat", "Pay this.", user="ann", thread="a")
        assert_has_files(chat.request)
        for text in ("What is the total?", "Thanks."):
            await chat.say(text)
            assert_has_files(chat.request)
        result = next(each for each in chat.transcript("a", user="ann") if each.type == "tool")
    assert result.text == SHOWN
    assert [each.filename for each in result.attachments] == ["", "bill.pdf"]
    assert_no_bytes_as_text(model)


@pytest.mark.parametrize("caller", CALLERS)
async def test_files_outlast_a_failed_turn_until_it_is_edited(caller: str) -> None:
    """A failed turn keeps its tool's files, and a rewind takes them away."""

    def make_turn() -> Turn:
        agent_turn = CALLERS[caller]()

        async def turn(ctx: Context, message: str) -> None:
            await agent_turn(ctx, message)
            if message == "Crash.":
                raise PermanentError("after the reply")

        return turn

    async with Chat(make_turn, StandInModel([ToolCall("scan")], default=answer)) as chat:
        await chat.post("chat", "Crash.", user="ann", thread="a")
        await chat.say("What is the total?")
        assert_has_files(chat.request)
        await chat.say("Hello.", replaces="Crash.")
        assert not files_of(chat.request)
    assert_no_bytes_as_text(chat.model)


@pytest.mark.parametrize("caller", [*CALLERS, *NESTED])
async def test_files_outlast_a_stopped_turn(caller: str) -> None:
    """The turn after one that was stopped during its reply has the tool's files."""
    hold = Hold()
    model = StandInModel([ToolCall("scan"), ModelReply("The total is", hold=hold)], default=answer)
    async with Chat((CALLERS | NESTED)[caller], model) as chat:
        posting = asyncio.ensure_future(chat.post("chat", "Look at this.", user="ann", thread="a"))
        await hold.wait()
        chat.cancel(chat.transcript("a", user="ann")[-1].turn)
        await posting
        await chat.say("What is the total?")
        assert_has_files(chat.request)
    assert_no_bytes_as_text(model)


@pytest.mark.parametrize("caller", [*NESTED, *OBJECTS])
async def test_nested_files_follow_their_result(caller: str) -> None:
    """A file inside a dict or an object leaves a mark there, and the model gets it as a file, also in the next turn."""
    async with Chat((NESTED | OBJECTS)[caller], StandInModel([ToolCall("scan")], default=answer)) as chat:
        for text in ("Look at this.", "What is the total?"):
            await chat.say(text)
            assert_has_files(chat.request)
            assert any(PDF_MARK in part.text and "total" in part.text for part in chat.request.parts)
        result = next(each for each in chat.transcript("a", user="ann") if each.type == "tool")
    assert json.loads(result.text.splitlines()[0]) == {"total": 5, "pages": [IMAGE_MARK, PDF_MARK]}
    assert [each.filename for each in result.attachments] == ["", "bill.pdf"]
    assert_no_bytes_as_text(chat.model)


@pytest.mark.parametrize(
    "make_turn",
    [partial(pydantic_turn, ScanTuple(5, [IMAGE, BILL])), partial(own_turn, ScanTuple(5, [CHAT_IMAGE, CHAT_PDF]))],
    ids=["pydantic_ai", "ctx.llm"],
)
async def test_files_in_a_named_tuple_that_becomes_a_list(make_turn: Callable[[], Turn]) -> None:
    """Where a named tuple is sent as a JSON array, its files are still files."""
    async with Chat(make_turn, StandInModel([ToolCall("scan")], default=answer)) as chat:
        await chat.say("Look at this.")
    assert_has_files(chat.request)
    assert_no_bytes_as_text(chat.model)


@pytest.mark.parametrize("make_turn", [openai_turn, graph_turn])
async def test_an_object_without_files_keeps_its_text(make_turn: Callable[[Any], Turn]) -> None:
    """The model reads the `str()` of an object, also of one that contains itself."""
    result = ScanData(5, [ScanTuple(1, [])])
    result.pages.append(result)
    async with Chat(partial(make_turn, result), StandInModel([ToolCall("scan")], default=answer)) as chat:
        await chat.say("Look at this.")
    assert str(result) in [part.text for part in chat.request.parts]


async def test_a_graphs_tool_with_files_in_an_object_runs_as_declared() -> None:
    """A blocking tool keeps its injected arguments and its artifact, and middleware sees the app's own tool."""
    artifact = {"original": IMAGE_BLOCK}
    seen = []

    @tool(response_format="content_and_artifact")
    def scan(page: int, config: RunnableConfig, runtime: ToolRuntime) -> Any:
        """Scan the bill."""
        seen.extend([page, "configurable" in config, runtime.tool_call_id])
        return ScanData(5, [IMAGE_BLOCK, PDF_BLOCK]), artifact

    @wrap_tool_call
    async def watch(request: Any, handler: Any) -> Any:
        message = await handler(request)
        seen.extend([request.tool is scan, message.artifact])
        return message

    def make_turn() -> Turn:
        graph = durable(create_agent(chat_model(), [scan], middleware=[watch]))
        return lambda _, message: graph.ainvoke({"messages": [("user", message)]})

    async with Chat(make_turn, StandInModel([ToolCall("scan", {"page": 2}, id="call")], default=answer)) as chat:
        await chat.say("Look at this.")
    assert seen == [2, True, "call", True, artifact]
    assert_has_files(chat.request)
    assert_no_bytes_as_text(chat.model)


@pytest.mark.parametrize("caller", RECORDINGS)
async def test_a_recording_becomes_a_mark_where_a_provider_takes_none(caller: str) -> None:
    """OpenAI gets a mark for a tool's long recording, and the image beside it, also in the next turn."""
    mark_end = f", {size(len(RECORDING))})]"
    async with Chat(RECORDINGS[caller], StandInModel([ToolCall("scan", id="scan")], default=answer)) as chat:
        for text in ("Listen to this.", "Who called?"):
            await chat.say(text)
            assert files_of(chat.request) == ["image/png"]
            assert any(mark_end in part.text for part in chat.request.parts)
        result = next(each for each in chat.transcript("a", user="ann") if each.type == "tool")
    assert mark_end in result.text
    assert_no_bytes_as_text(chat.model)


@pytest.mark.parametrize("caller", CALLERS)
async def test_a_summary_gets_marks(caller: str) -> None:
    """A summary's model reads a tool's text and the marks of its files."""
    llm = LlmSettings(model="openai:gpt-4o", history_tokens_max=3_000)
    async with Chat(CALLERS[caller], StandInModel([ToolCall("scan")], default=answer), llm=llm) as chat:
        await chat.say("Look at this.")
        await chat.talk(3, tokens=500)
        await chat.advance(0)
    request = next(each for each in chat.model.requests if each.prompt.startswith("<notes>"))
    assert SHOWN in request.prompt
    assert "Total: 5" not in request.prompt
    assert_no_bytes_as_text(chat.model)


@pytest.mark.parametrize(
    ("file", "media_type"),
    [(BILL, "application/pdf"), (pydantic_ai.ImageUrl(PNG_URL), "image/png")],
    ids=["bytes", "URL"],
)
def test_a_result_that_was_stored_alone_is_loaded_as_a_file(file: Any, media_type: str) -> None:
    """An unfinished turn of Pydantic AI has its tool's result without the message around it."""
    call = dump([pydantic_ai.ModelResponse([pydantic_ai.ToolCallPart("scan", {}, "call")])])
    answers = answer_calls(call, {"call": stored_content(file)})
    (request,) = pydantic_ai.ModelMessagesTypeAdapter.validate_python(answers)
    assert [each.media_type for each in request.parts[0].files] == [media_type]


@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_an_attached_pdf_keeps_its_name(framework: str) -> None:
    """OpenAI gets the name of a user's PDF, in its turn and in the next."""
    async with Chat(TURNS[framework]) as chat:
        await chat.say("Read this.", attachments=[File(PDF, "application/pdf", "bill.pdf")])
        await chat.say("Thanks.")
    assert ["bill.pdf" in json.dumps(each.body) for each in chat.model.requests] == [True, True]


async def test_langchain_gives_anthropic_the_name_of_a_pdf() -> None:
    """A PDF's name becomes the title of its document, from a user and from a tool in LangChain's older form."""
    result = [OLDER_PDF]
    make_model = partial(ChatAnthropic, model=ANTHROPIC_MODEL, default_headers={"Connection": "close"})
    async with Chat(partial(graph_turn, result, make_model), StandInModel([ToolCall("scan")], default=answer)) as chat:
        await chat.say("Compare.", attachments=[File(PDF, "application/pdf", "offer.pdf")])
    body = json.dumps(chat.request.body)
    assert '"title": "offer.pdf"' in body
    assert '"title": "bill.pdf"' in body


def gemini() -> ChatGoogleGenerativeAI:
    return ChatGoogleGenerativeAI(model=GOOGLE_MODEL, base_url=os.environ["GOOGLE_GEMINI_BASE_URL"])


@pytest.mark.parametrize(
    "make_turn",
    [
        partial(graph_turn, [AUDIO_BLOCK], gemini),
        partial(
            pydantic_turn,
            {"call": pydantic_ai.BinaryContent(RECORDING, media_type="audio/wav")},
            f"google:{GOOGLE_MODEL}",
        ),
    ],
    ids=["langgraph", "pydantic_ai"],
)
async def test_gemini_gets_a_recording(make_turn: Callable[[], Turn]) -> None:
    """A tool's audio reaches Gemini as a file."""
    async with Chat(make_turn, StandInModel([ToolCall("scan")], default=answer)) as chat:
        await chat.say("Listen to this.")
    assert files_of(chat.request) == ["audio/wav"]
    assert_no_bytes_as_text(chat.model)
