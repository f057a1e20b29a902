"""One yes allows one run of a tool, in Pydantic AI and the OpenAI Agents SDK."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import agents
import pydantic_ai
import pytest

from coordinator.common.model.errors import InvalidRequest
from worker_agent import App, Context, Outage, PermanentError, Throttled, UserFacingError
from worker_agent.common.conversation.history import OUTCOME_UNKNOWN
from worker_agent.integrations.openai_agents import run, step_options
from worker_agent.integrations.pydantic_ai import Durability
from worker_agent.testing import AppTester, ModelRequest, StandInModel, ToolCall

FRAMEWORKS = ["pydantic_ai", "openai_agents"]


def call_then_echo(request: ModelRequest) -> str | ToolCall:
    if request.parts[-1].role != "user":
        return request.parts[-1].text
    return ToolCall("clerk", {"input": "Refund it."}) if "clerk" in request.tools else ToolCall("refund")


async def say_yes(*_: object) -> bool:
    return True


class Shop:
    """Its tool raises after its first payment."""

    def __init__(self, kind: str, error: BaseException, **options: Any) -> None:
        self.payments = 0
        self._kind = kind
        self._error = error
        self._options = options

    async def ask(self) -> Any:
        """Return what the model is told, and the tools' shared object."""
        app = App()

        @app.task
        async def turn(ctx: Context) -> Any:
            shared = {"credit": 100}
            return [await self._run_agent(ctx, shared), shared]

        async with AppTester(app, model=StandInModel(default=call_then_echo)) as tester:
            with suppress(Throttled):
                return await tester.run(turn, user="ann", task_id="t")
            return await tester.run(turn, user="ann", task_id="t")

    async def _run_agent(self, ctx: Context, shared: dict[str, int]) -> Any:
        async def refund() -> str:
            self.payments += 1
            shared["credit"] = 90
            if self.payments == 1:
                raise self._error
            return "refunded"

        if self._kind == "pydantic_ai":
            durability = Durability[Any](approve=say_yes)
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
        return (await run(ctx, agent, "Refund it.", context=shared, approve=say_yes)).final_output


@pytest.mark.parametrize("kind", [*FRAMEWORKS, "raising", "nested"])
@pytest.mark.parametrize("error", [ConnectionError, Outage, PermanentError])
async def test_an_exception_leaves_the_outcome_unknown(kind: str, error: type[Exception]) -> None:
    """The tester's replay also sees what the tool had changed until then."""
    shop = Shop(kind, error("the mail has failed"))
    told, shared = await shop.ask()
    assert OUTCOME_UNKNOWN in told
    assert (shop.payments, shared) == (1, {"credit": 90})


@pytest.mark.parametrize("kind", [*FRAMEWORKS, "nested"])
async def test_a_tool_that_is_cut_off_does_not_start_again(kind: str) -> None:
    shop = Shop(kind, Throttled(0.01))
    told, _ = await shop.ask()
    assert OUTCOME_UNKNOWN in told
    assert shop.payments == 1


@pytest.mark.parametrize("kind", FRAMEWORKS)
@pytest.mark.parametrize("options", [{"retries": 1}, {"at_most_once": False}])
async def test_a_tool_may_declare_that_it_is_safe_to_repeat(kind: str, options: dict[str, Any]) -> None:
    told, _ = await Shop(kind, Throttled(0.01), **options).ask()
    assert told == "refunded"


@pytest.mark.parametrize("kind", ["pydantic_ai", "own text"])
async def test_words_for_the_model_reach_it(kind: str) -> None:
    told, _ = await Shop(kind, pydantic_ai.ModelRetry("No such order.")).ask()
    assert "No such order." in told


async def test_words_for_the_user_end_the_turn() -> None:
    with pytest.raises(UserFacingError, match="too old"):
        await Shop("pydantic_ai", UserFacingError("The order is too old.")).ask()


@pytest.mark.parametrize("kind", [*FRAMEWORKS, "raising", "nested"])
async def test_a_misuse_of_the_sdk_fails_the_task_in_development(kind: str) -> None:
    shop = Shop(kind, InvalidRequest("an entry of the log has a Decimal"))
    with pytest.raises(InvalidRequest, match="Decimal"):
        await shop.ask()
    assert shop.payments == 1
