"""The patterns of the frameworks' own guides. Each runs natively, and under its adapter as a turn of a thread.

An *effect* is a visit to the scripted model's server. It raises KeyError afterwards if the test has asked for that.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Literal

import agents
import aiohttp
import pydantic_ai
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware, ToolRetryMiddleware
from langchain_core.messages import AIMessage
from langchain_core.tools import tool
from langchain_openai import ChatOpenAI
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.func import entrypoint, task
from langgraph.graph import END, START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from langgraph.types import Command, RetryPolicy, Send, interrupt
from pydantic_ai.capabilities import Hooks

from tests.support.histories import with_history
from tests.support.servers.visits import visit
from worker_agent import App, Context, RetryAfter, current_context
from worker_agent.integrations import openai_agents
from worker_agent.integrations.langgraph import durable
from worker_agent.integrations.pydantic_ai import Durability

app = App()


@dataclass
class Turn:
    job: str
    """The prefix of the places that its effects visit."""
    both_visited: asyncio.Barrier | None = field(default_factory=lambda: asyncio.Barrier(2))


current_turn: ContextVar[Turn] = ContextVar("turn")


async def effect(name: str) -> str:
    """Act. "left" and "right" run side by side, and both act before either returns or raises."""
    turn = current_turn.get()
    try:
        await visit(f"{turn.job}/{name}")
    except aiohttp.ClientResponseError:
        raise KeyError(name) from None
    finally:
        if name in ("left", "right") and turn.both_visited:
            await turn.both_visited.wait()
    return f"did {name}"


async def work(name: str) -> str:
    """Do a piece of work."""
    return await effect(name)


async def pay() -> str:
    """Pay."""
    return await effect("pay")


# LangGraph


def acts(name: str) -> Callable[..., Awaitable[Any]]:
    async def node(state: Any) -> Any:
        return {"messages": [("ai", await effect(name))]}

    return node


def row(*nodes: Any, **options: Any) -> Any:
    builder = StateGraph(MessagesState)
    previous = START
    for index, node in enumerate(nodes):
        builder.add_node(f"node{index}", node, **options).add_edge(previous, f"node{index}")
        previous = f"node{index}"
    return builder.compile()


def ask_then_pay(schema: Any) -> Any:
    def ask(state: MessagesState) -> Command[Any]:
        is_approved = interrupt("Pay?", response_schema=schema) in (True, "approve")
        return Command(goto="pay" if is_approved else END)

    builder = StateGraph(MessagesState).add_node(ask, destinations=("pay", END)).add_node("pay", acts("pay"))
    return builder.add_node("mail", acts("mail")).add_edge(START, "ask").add_edge("pay", "mail").compile()


async def ask_and_pay(state: MessagesState) -> Any:
    return await acts("pay")(state) if interrupt("Pay?", response_schema=bool) else None


async def invoices(state: MessagesState) -> None:
    for name in ("first", "second"):
        if interrupt(f"Pay the {name}?", response_schema=bool):
            await effect(name)


def map_reduce() -> Any:
    builder = StateGraph(MessagesState).add_node("mail", acts("mail"))
    for name in ("left", "right"):
        builder.add_node(name, acts(name)).add_edge(name, "mail")
    return builder.add_conditional_edges(START, lambda state: [Send("left", state), Send("right", state)]).compile()


def functional() -> Any:
    @entrypoint()
    async def workflow(state: Any) -> Any:
        for name in ("first", "second"):
            if interrupt(f"Pay the {name}?", response_schema=bool):
                await task(work)(name)
        return {"messages": [AIMessage("paid")]}

    return workflow.with_config(metadata={"at_most_once": False})


def chat_model() -> ChatOpenAI:
    # LangChain shares its connections within a process, but each test has its own event loop.
    return ChatOpenAI(model="gpt-4o", default_headers={"Connection": "close"})


def prebuilt(*middleware: Any) -> Any:
    return create_agent(chat_model(), [tool(work), tool(pay)], middleware=middleware)


def handled_errors() -> Any:
    async def model(state: MessagesState) -> Any:
        return {"messages": [await chat_model().bind_tools([work]).ainvoke(state["messages"])]}

    builder = StateGraph(MessagesState).add_node(model).add_node("tools", ToolNode([work], handle_tool_errors=True))
    builder.add_edge(START, "model").add_conditional_edges("model", tools_condition)
    return builder.add_edge("tools", "model").compile()


GRAPHS: dict[str, Callable[[], Any]] = {
    "later_node": lambda: ask_then_pay(bool),
    "typed_choice": lambda: ask_then_pay(Literal["approve", "reject"]),
    "same_node": lambda: row(ask_and_pay, acts("mail")),
    "invoices": lambda: row(invoices),
    "map_reduce": map_reduce,
    "subgraph": lambda: row(row(acts("pay")), acts("mail")),
    "functional": functional,
    "retry_policy": lambda: row(acts("pay"), retry_policy=RetryPolicy(initial_interval=0.001, retry_on=KeyError)),
    "tools": prebuilt,
    "parallel_tools": prebuilt,
    "approval": lambda: prebuilt(HumanInTheLoopMiddleware({"pay": True})),
    "retry_middleware": lambda: prebuilt(ToolRetryMiddleware(initial_delay=0, jitter=False)),
    "handled_errors": handled_errors,
}


class Graph:
    def __init__(self, name: str) -> None:
        self._graph = GRAPHS[name]()
        self._saver = InMemorySaver()

    async def natively(self, message: str) -> str:
        graph = self._graph.copy({"checkpointer": self._saver})
        config = {"configurable": {"thread_id": "t"}}
        state = await graph.ainvoke({"messages": [("user", message)]}, config)
        while "__interrupt__" in state:
            [asked] = state["__interrupt__"]
            yes: Any = "approve" if "enum" in (asked.response_schema or {}) else True
            if "action_requests" in asked.value:
                yes = {"decisions": [{"type": "approve"}]}
            state = await graph.ainvoke(Command(resume=yes), config)
        return str(state["messages"][-1].text)

    async def durably(self, message: str) -> str:
        return str((await durable(self._graph).ainvoke({"messages": [("user", message)]}))["messages"][-1].text)


# Pydantic AI


def _tell_model(*_: Any, error: Exception, **__: Any) -> str:
    return f"It has failed: {error}"


class PydanticAgent:
    def __init__(self, name: str) -> None:
        self._name = name
        self._history: list[pydantic_ai.ModelMessage] = []

    def _agent(self, *capabilities: Any) -> Any:
        if self._name == "error_hook":
            capabilities = (*capabilities, Hooks(tool_execute_error=_tell_model))
        agent: Any = pydantic_ai.Agent("openai:gpt-4o", name="shop", capabilities=capabilities)
        agent.tool_plain(requires_approval=True)(pay)

        @agent.tool(name="work")  # type: ignore[untyped-decorator]
        async def work_with_deps(run: pydantic_ai.RunContext[list[str]], name: str) -> str:
            run.deps.append(name)
            try:
                return await effect(name)
            except KeyError as error:
                if self._name == "model_retry":
                    raise pydantic_ai.ModelRetry("Try another way.") from error
                raise

        @agent.tool_plain  # type: ignore[untyped-decorator]
        async def delegate(input: str) -> Any:
            await effect("first")
            return (await agent.run(input, deps=[])).output

        async def validate(output: str) -> str:
            await effect("check")
            return output

        if self._name == "output_validator":
            agent.output_validator(validate)
        return agent

    async def natively(self, message: str) -> str:
        deps: list[str] = []
        output_type = [str, pydantic_ai.DeferredToolRequests] if self._name == "approval" else None
        agent = self._agent()
        async with agent:
            result = await agent.run(message, deps=deps, message_history=self._history, output_type=output_type)
            if isinstance(result.output, pydantic_ai.DeferredToolRequests):
                yes = result.output.build_results(approve_all=True)
                result = await agent.run(deps=deps, message_history=result.all_messages(), deferred_tool_results=yes)
        self._history = result.all_messages()
        return f"{result.output} {sorted(deps)}"

    async def durably(self, message: str) -> str:
        deps: list[str] = []
        result = await self._agent(Durability()).run(message, deps=deps, **await with_history())
        return f"{result.output} {sorted(deps)}"


# OpenAI Agents SDK


async def _guard(*_: Any) -> agents.GuardrailFunctionOutput:
    return agents.GuardrailFunctionOutput(await effect("check"), tripwire_triggered=False)


class _Audit(agents.AgentHooks[Any]):
    async def on_end(self, *_: Any) -> None:
        await effect("check")


class OpenAIAgent:
    def __init__(self, name: str) -> None:
        self._is_streamed = name == "streamed"
        self._history: list[Any] = []
        options: Any = {} if name in ("tools", "approval", "agent_as_tool") else {"failure_error_function": None}
        tools: Any = [agents.function_tool(work, **options), agents.function_tool(pay, needs_approval=True, **options)]
        clerk = agents.Agent[Any]("clerk", model="gpt-4o", tools=tools)
        features: Any = {
            "input_guardrail": {"input_guardrails": [agents.input_guardrail(_guard, run_in_parallel=False)]},
            "output_guardrail": {"output_guardrails": [agents.output_guardrail(_guard)]},
            "hooks": {"hooks": _Audit()},
            "handoff": {"handoffs": [clerk]},
        }
        tools = [*tools, clerk.as_tool("delegate", "")]
        self._agent = agents.Agent[Any]("shop", model="gpt-4o", tools=tools, **features.get(name, {}))

    async def natively(self, message: str) -> str:
        result = await agents.Runner.run(self._agent, [*self._history, {"role": "user", "content": message}])
        if result.interruptions:
            state = result.to_state()
            state.approve(result.interruptions[0])
            result = await agents.Runner.run(self._agent, state)
        self._history = result.to_input_list()
        return str(result.final_output)

    async def durably(self, message: str) -> str:
        ctx = current_context()
        session = openai_agents.StateSession(ctx, resume=False)
        if not self._is_streamed:
            return str((await openai_agents.run(ctx, self._agent, message, session=session, stream=False)).final_output)
        result = openai_agents.run_streamed(ctx, self._agent, message, session=session)
        async for _ in result.stream_events():
            pass
        return str(result.final_output)


def build(pattern: str) -> Graph | PydanticAgent | OpenAIAgent:
    """Return the agent of a pattern, which is named "FRAMEWORK.NAME"."""
    framework, _, name = pattern.partition(".")
    if framework == "langgraph":
        return Graph(name)
    return PydanticAgent(name) if framework == "pydantic_ai" else OpenAIAgent(name)


@app.task(serial="thread")
async def chat(ctx: Context, message: str) -> str:
    """Run the pattern that the thread is named after."""
    assert ctx.thread
    # A retry might run only one of two parallel effects.
    current_turn.set(Turn(ctx.user) if ctx.attempt == 1 else Turn(ctx.user, both_visited=None))
    return await build(ctx.thread.id).durably(message)


@app.task(serial="thread")
async def catching(ctx: Context, message: str) -> str:
    """Like `chat`, but react to the run's exception as the start of the user's name says."""
    try:
        return await chat(ctx, message)
    except Exception as error:
        match ctx.user.partition("-")[0]:
            case "wrap":
                raise RuntimeError("the agent has failed") from None
            case "retry":
                raise RetryAfter(0.01) from error
    prompt = json.dumps({"script": ctx.user, "replies": ["Sorry."]})
    return (await ctx.llm.chat([{"role": "user", "content": prompt}], model="openai:gpt-4o")).text


@app.task(serial="thread")
async def afterwards(ctx: Context, message: str) -> str:
    """Like `chat`, but with an effect of the handler's own after the run."""
    reply = await chat(ctx, message)
    await ctx.step("save", effect, "save")
    return reply
