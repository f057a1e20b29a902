"""One yes allows one run of a tool, and one no holds for the turn, in all three adapters."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import agents
import pydantic_ai
import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware, ToolRetryMiddleware
from langchain_core.tools import StructuredTool
from langchain_openai import ChatOpenAI
from langgraph.graph import MessagesState
from langgraph.types import interrupt

from tests.integration.worker_agent.sdk.integrations.test_langgraph import answer_all, build
from tests.integration.worker_agent.sdk.integrations.test_langgraph_declared_questions import calls_tool
from worker_agent import App, Context, Outage, PermanentError, TaskFailed, Throttled, UserFacingError
from worker_agent.common.conversation.tool_results import OUTCOME_UNKNOWN
from worker_agent.integrations.common.approvals import DENIED, REPEATS_MAX, Approver, ask_caller
from worker_agent.integrations.langgraph import durable
from worker_agent.integrations.openai_agents import run, step_options
from worker_agent.integrations.pydantic_ai import Durability
from worker_agent.testing import AppTester, ModelRequest, StandInModel, ToolCall

GRAPHS = ["batched", "per_call", "bool in the tool", "blocking tool", "handled errors", "retry middleware"]
"""The ways to approve a tool in LangGraph, and to have its errors handled."""
FRAMEWORKS = ["pydantic_ai", "openai_agents", *GRAPHS]


def call_then_echo(request: ModelRequest) -> str | ToolCall:
    if request.parts[-1].role != "user":
        return request.parts[-1].text
    return ToolCall("clerk", {"input": "Refund it."}) if "clerk" in request.tools else ToolCall("refund")


class Shop:
    """Its tool raises after its first payment."""

    def __init__(self, kind: str, error: BaseException, **options: Any) -> None:
        self.payments = 0
        self.answer = True
        self.failure: BaseException | None = None
        """What has ended the first run of the task."""
        self._kind = kind
        self._error = error
        self._options = options

    async def ask(self) -> Any:
        """Return what the model is told, and the tools' shared object. Redrive the task if it fails."""
        app = App()

        @app.task
        async def turn(ctx: Context) -> Any:
            shared = {"credit": 100}
            return [await self.run_agent(ctx, shared, approve=self._approve), shared]

        async with AppTester(app, model=StandInModel(default=call_then_echo)) as tester:
            if self._kind in GRAPHS:
                await tester.start(turn, user="ann", task_id="t")
                await answer_all(tester, "t", lambda _: self.answer)
                try:
                    return await tester.result("t")
                except TaskFailed as error:
                    self.failure = error.__cause__
            else:
                try:
                    return await tester.run(turn, user="ann", task_id="t")
                except (Exception, Throttled) as error:
                    self.failure = error
            return await tester.run(turn, user="ann", task_id="t")

    async def _approve(self, *_: object) -> bool:
        return self.answer

    def _pay(self) -> str:
        self.payments += 1
        if self.payments == 1:
            raise self._error
        return "refunded"

    def _graph(self) -> Any:
        def ask_and_pay() -> str:
            return self._pay() if interrupt("Refund it?", response_schema=bool) else "kept"

        async def ask_and_pay_async(order: int = 0) -> str:
            return ask_and_pay()

        if self._kind in ("blocking tool", "handled errors"):
            graph = build(*calls_tool(ask_and_pay, metadata=self._options), state=MessagesState)
            is_blocking = self._kind == "blocking tool"
            return build(lambda state: graph.invoke(state), state=MessagesState) if is_blocking else graph

        functions: Any = {"func": lambda order=0: self._pay()}
        mode: Any = "per_call" if self._kind == "per_call" else "batched"
        middleware: Any = [HumanInTheLoopMiddleware({"refund": True}, interrupt_mode=mode)]
        if self._kind == "bool in the tool":
            functions = {"coroutine": ask_and_pay_async}
            middleware = []
        elif self._kind == "retry middleware":
            middleware.append(ToolRetryMiddleware(initial_delay=0, jitter=False))
        tool = StructuredTool.from_function(name="refund", description="Refund.", metadata=self._options, **functions)
        return create_agent(ChatOpenAI(model="gpt-4o"), [tool], middleware=middleware)

    async def run_agent(self, ctx: Context, shared: dict[str, int], *, approve: Approver) -> Any:
        async def refund(order: int = 0) -> str:
            shared["credit"] = 90
            return self._pay()

        if self._kind in GRAPHS:
            state = await durable(self._graph()).ainvoke({"messages": [{"role": "user", "content": "Refund it."}]})
            return state["messages"][-1].text

        if self._kind == "pydantic_ai":
            durability = Durability[Any](approve=approve)
            agent: Any = pydantic_ai.Agent("openai:gpt-4o", name="shop", capabilities=[durability])
            agent.tool_plain(requires_approval=True, metadata={"step": self._options})(refund)
            async with agent:
                return (await agent.run("Refund it.", deps=shared)).output

        formatters: Any = {
            "raising": {"failure_error_function": None},
            "own text": {"failure_error_function": lambda _, error: str(error)},
        }
        tool = agents.function_tool(refund, needs_approval=True, **formatters.get(self._kind, {}))
        agent = agents.Agent("shop", model="gpt-4o", tools=[step_options(**self._options)(tool)])
        if self._kind == "nested":
            agent = agents.Agent("desk", model="gpt-4o", tools=[agent.as_tool("clerk", "")])
        return (await run(ctx, agent, "Refund it.", context=shared, approve=approve)).final_output


@pytest.mark.parametrize("kind", ["openai_agents", "nested", "retry middleware"])
@pytest.mark.parametrize("error", [ConnectionError, Outage, PermanentError])
async def test_the_model_is_not_invited_to_try_again(kind: str, error: type[Exception]) -> None:
    """The tester's replay also sees what the tool had changed until then."""
    shop = Shop(kind, error("the mail has failed"))
    told, shared = await shop.ask()
    assert OUTCOME_UNKNOWN in told
    assert shop.payments == 1
    assert kind in GRAPHS or shared == {"credit": 90}


@pytest.mark.parametrize("kind", ["pydantic_ai", "raising", "batched", "per_call", "bool in the tool"])
async def test_an_exception_ends_the_run_and_a_redrive_does_not_pay_again(kind: str) -> None:
    shop = Shop(kind, ConnectionError("the mail has failed"))
    with suppress(ConnectionError, agents.UserError):
        await shop.ask()
    assert "the mail has failed" in str(shop.failure)
    assert shop.payments == 1


@pytest.mark.parametrize("kind", FRAMEWORKS)
async def test_a_no_runs_nothing(kind: str) -> None:
    shop = Shop(kind, ConnectionError())
    shop.answer = False
    told, _ = await shop.ask()
    assert DENIED in told or "rejected" in told
    assert shop.payments == 0


@pytest.mark.parametrize("kind", [*FRAMEWORKS, "nested"])
async def test_a_tool_that_is_cut_off_does_not_start_again(kind: str) -> None:
    shop = Shop(kind, Throttled(0.01))
    told, _ = await shop.ask()
    assert OUTCOME_UNKNOWN in told
    assert shop.payments == 1


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("pydantic_ai", {"retries": 1}),
        ("openai_agents", {"retries": 1}),
        *((each, {"at_most_once": False}) for each in FRAMEWORKS),
    ],
)
async def test_a_tool_may_declare_that_it_is_safe_to_repeat(kind: str, options: dict[str, Any]) -> None:
    told, _ = await Shop(kind, Throttled(0.01), **options).ask()
    assert told == "refunded"


@pytest.mark.parametrize("kind", ["pydantic_ai", "own text"])
async def test_words_for_the_model_reach_it(kind: str) -> None:
    told, _ = await Shop(kind, pydantic_ai.ModelRetry("No such order.")).ask()
    assert "No such order." in told


@pytest.mark.parametrize("kind", ["pydantic_ai", "batched", "bool in the tool"])
async def test_words_for_the_user_end_the_turn(kind: str) -> None:
    shop = Shop(kind, UserFacingError("The order is too old."))
    with suppress(UserFacingError):
        await shop.ask()
    assert isinstance(shop.failure, UserFacingError)
    assert shop.payments == 1


def repeat_refund(request: ModelRequest, *, times: int, order: Callable[[int], int] = lambda _: 7) -> str | ToolCall:
    results = [each.text for each in request.parts if each.kind == "tool_result"]
    if len(results) >= times:
        return " | ".join(results)
    return ToolCall("refund", {"order": order(len(results))})


async def deny_all(kind: str, choose: Callable[[ModelRequest], Any], *, runs: int = 1) -> tuple[int, Any]:
    """Return how often the user is asked, and the agent's reply or the task's error."""
    shop = Shop(kind, AssertionError("it has paid"))
    app = App()

    @app.task
    async def turn(ctx: Context) -> Any:
        return [await shop.run_agent(ctx, {}, approve=ask_caller) for _ in range(runs)][-1]

    async with AppTester(app, model=StandInModel(default=choose)) as tester:
        task_id = await tester.start(turn, user="ann")
        questions = 0
        while signals := tester.waits_for(task_id):
            questions += 1
            await tester.signal(task_id, signals[0], "Too expensive.")
        assert shop.payments == 0
        try:
            return questions, await tester.result(task_id)
        except TaskFailed as error:
            return questions, error.__cause__


ASKING = ["pydantic_ai", "openai_agents", "batched", "per_call", "bool in the tool"]


@pytest.mark.parametrize("kind", ASKING)
async def test_one_no_holds_for_the_same_call(kind: str) -> None:
    """The model gets the same reason each time."""
    questions, reply = await deny_all(kind, partial(repeat_refund, times=3))
    assert (questions, reply.count("Too expensive.")) == (1, 3)


@pytest.mark.parametrize("kind", ASKING)
async def test_a_no_outlasts_the_wait_for_another_call(kind: str) -> None:
    questions, _ = await deny_all(kind, partial(repeat_refund, times=4, order=lambda index: index % 2))
    assert questions == 2


@pytest.mark.parametrize("kind", ["pydantic_ai", "openai_agents", "bool in the tool"])
async def test_a_no_does_not_hold_for_the_handlers_next_run(kind: str) -> None:
    def choose(request: ModelRequest) -> str | ToolCall:
        return ToolCall("refund") if request.parts[-1].role == "user" else "Kept."

    assert await deny_all(kind, choose, runs=2) == (2, "Kept.")


@pytest.mark.parametrize("kind", ASKING)
async def test_a_model_that_insists_ends_its_turn(kind: str) -> None:
    questions, error = await deny_all(kind, partial(repeat_refund, times=1_000))
    assert (questions, type(error)) == (1, UserFacingError)


@pytest.mark.parametrize("kind", ASKING)
async def test_a_replay_ends_the_turn_of_an_insisting_model_at_the_same_call(kind: str) -> None:
    shop = Shop(kind, RuntimeError())
    app = App()

    @app.task
    async def turn(ctx: Context) -> str:
        with pytest.raises(UserFacingError):
            await shop.run_agent(ctx, {}, approve=ask_caller)
        await ctx.sleep(3600)
        return "done"

    model = StandInModel(default=partial(repeat_refund, times=1_000))
    async with AppTester(app, model=model) as tester:
        task_id = await tester.start(turn, user="ann")
        await tester.signal(task_id, tester.output[0]["signal"], False)
        await tester.advance(3601)
        assert await tester.result(task_id) == "done"
    assert len(model.requests) == 1 + REPEATS_MAX
