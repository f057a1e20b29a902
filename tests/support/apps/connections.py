"""A Pydantic AI agent with Gmail and an MCP server. The environment names the local servers.

Its model calls the tools that a message lists: one after the other, or at once if they are joined with "+".
Before it calls one with the prefix "toggle:", it brings the MCP server down, or up again.
"""

import json
import os
from collections.abc import AsyncIterator

import httpx2
from pydantic_ai import Agent, ModelMessage, ModelResponse, TextPart, ToolCallPart, ToolReturnPart, UserPromptPart
from pydantic_ai.models.function import AgentInfo, DeltaToolCall, DeltaToolCalls, FunctionModel

from tests.support.histories import with_history
from worker_agent import App, BlockingContext, Context, Step, current_context
from worker_agent.channels.mailbox import Mail, Mailbox
from worker_agent.connections import Gmail, McpServer
from worker_agent.integrations.pydantic_ai import Durability
from worker_agent.integrations.pydantic_ai.connections import connection_toolset

SETTINGS = json.loads(os.environ["CONNECTIONS"])


class LocalGmail(Gmail):
    AUTHORIZE_URL = f"{SETTINGS['google']}/authorize"
    TOKEN_URL = f"{SETTINGS['google']}/token"
    REVOKE_URL = f"{SETTINGS['google']}/revoke"


app = App()
gmail = LocalGmail(**SETTINGS["client"])
notes = McpServer("notes", SETTINGS["mcp"], allowed_hosts=["127.0.0.1"])
app.connection(gmail, url="https://agents.example.com")
app.connection(notes, url="https://agents.example.com")


async def model(messages: list[ModelMessage], info: AgentInfo) -> AsyncIterator[str | DeltaToolCalls]:
    parts = [part for message in messages for part in message.parts]
    prompts = [(at, each) for at, each in enumerate(parts) if isinstance(each, UserPromptPart)]
    # Pydantic AI announces new tools in the user's role.
    start, prompt = [(at, each) for at, each in prompts if not str(each.content).startswith("<system>")][-1]
    results = [str(each.content) for each in parts[start:] if isinstance(each, ToolReturnPart)]
    called = 0
    for group in str(prompt.content).split():
        if group == "tools":
            results.append(" ".join(sorted(each.name for each in info.function_tools if "notes_" in each.name)))
            break
        names = group.removeprefix("toggle:").split("+")
        if called == len(results):
            if group.startswith("toggle:"):
                async with httpx2.AsyncClient(trust_env=False) as http:
                    await http.get(f"{SETTINGS['mcp']}/toggle")
            arguments = '{"greeting": "Hello"}' if names == ["notes_whoami"] else "{}"
            yield {index: DeltaToolCall(name, arguments) for index, name in enumerate(names)}
            return
        called += len(names)
    yield " | ".join(results) or "nothing"


async def model_outside_threads(messages: list[ModelMessage], info: AgentInfo) -> ModelResponse:
    (reply,) = [each async for each in model(messages, info)]
    if isinstance(reply, str):
        return ModelResponse([TextPart(reply)])
    return ModelResponse([ToolCallPart(each.name or "", each.json_args) for each in reply.values()])


def open_mailbox() -> Mailbox:
    return Mailbox.connected(current_context().blocking.connection(gmail), **SETTINGS["mail"])


def read_mail() -> str:
    messages, _ = open_mailbox().fetch()
    return ", ".join(Mail.parse(each).subject for each in messages)


def send_mail() -> str:
    open_mailbox().send("bob@example.com", "Hello", "Hi", key=current_context().idempotency_key)
    return "sent"


agent = Agent(
    FunctionModel(model_outside_threads, stream_function=model),
    name="assistant",
    tools=[read_mail, send_mail],
    toolsets=[connection_toolset(gmail), connection_toolset(notes)],
    capabilities=[Durability()],
)


@app.task(serial="thread", chat=True, summarize=False)
async def chat(ctx: Context, message: str) -> str:
    return (await agent.run(message, **await with_history())).output


@app.task
def renew(ctx: BlockingContext, rejected: str) -> bool:
    """Replace the MCP server's token, whose digits are given in reverse so that no journal has it."""
    return bool(
        ctx.step(
            Step("renew", inputs=[rejected]),
            lambda: ctx.connection(notes).access_token(rejected=rejected[::-1])[::-1] != rejected,
        )
    )
