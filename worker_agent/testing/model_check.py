"""Try real models through `ctx.llm`, for `clusterctl models check`.

It reads a `ModelCheckJob` as JSON from its standard input, and prints a JSON list of findings.
"""

from __future__ import annotations

import asyncio
import json
import secrets
import sys
from collections.abc import Awaitable, Callable
from dataclasses import asdict
from typing import Any

import msgspec

from coordinator.apps.deployments.model_check import ModelCheckJob
from coordinator.cli.diagnosis.checks import Finding, Result
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import CoordinatorError
from worker_agent import App, Context, ModelError, Reply
from worker_agent.testing.tester import AppTester

TOOL = {
    "type": "function",
    "function": {
        "name": "door_code",
        "description": "Return the code of a door.",
        "parameters": {"type": "object", "properties": {"door": {"type": "string"}}, "required": ["door"]},
    },
}
QUESTION = "Look up the code of the front door with your tool, and tell me the code."
ROUNDS_MAX = 3
RULES_COUNT = 400
"""About 5,000 tokens. Providers cache no prompt below a minimum, which is up to 4,096 tokens."""

Outcome = tuple[Result, str]


class Trial:
    """One conversation with one model. Each check continues where the last one has ended."""

    def __init__(self, ctx: Context, model: str) -> None:
        self._ctx = ctx
        self._model = model
        self._code = str(1_000 + secrets.randbelow(9_000))
        self._messages: list[dict[str, Any]] = []

    async def tool_loop(self) -> Outcome:
        """Let the model call a tool and use its result."""
        reply = await self._turn(QUESTION)
        if not any(message["role"] == "tool" for message in self._messages):
            return "warning", "the model answered, but did not call the tool that it was asked to call"
        if self._code not in reply.text:
            return "warning", "the model called the tool, but its answer lacks the result"
        return "ok", "the model called a tool, and streamed an answer with its result"

    async def second_turn(self) -> Outcome:
        """Send the first turn back as history."""
        reply = await self._turn("Repeat the code that you have told me.")
        if self._code not in reply.text:
            return "warning", "the provider accepted the history, but the model did not repeat the code in it"
        return "ok", "the model remembered the first turn"

    async def prompt_cache(self) -> Outcome:
        """Send two questions after the same long instructions."""
        rules = "\n".join(f"Rule {number}: room {number} is on floor {number % 9}." for number in range(RULES_COUNT))
        instructions = {"role": "system", "content": f"Answer with one number.\n{rules}"}
        for room in (7, 8):
            question = {"role": "user", "content": f"On which floor is room {room}?"}
            reply = await self._ctx.llm.chat([instructions, question], model=self._model, fallback=[])
        if not reply.cached_tokens:
            return "warning", f"none of {reply.prompt_tokens:,} repeated tokens was cached, so long chats may cost more"
        return "ok", f"{reply.cached_tokens:,} of {reply.prompt_tokens:,} tokens came from the provider's cache"

    async def _turn(self, question: str) -> Reply:
        self._messages.append({"role": "user", "content": question})
        for _ in range(ROUNDS_MAX):
            reply = await self._ctx.llm.chat(self._messages, model=self._model, fallback=[], tools=[TOOL], stream=True)
            self._messages.append(reply.message)
            if not reply.tool_calls:
                break
            for call in reply.tool_calls:
                self._messages.append({"role": "tool", "tool_call_id": call["id"], "content": self._code})
        return reply


async def check_model(config: ClusterConfig, model: str) -> list[Finding]:
    """Run the checks on one model until one fails, and add what they cost."""
    findings: list[Finding] = []
    app = App()

    @app.task
    async def check(ctx: Context) -> None:
        trial = Trial(ctx, model)
        checks: dict[str, Callable[[], Awaitable[Outcome]]] = {
            "tool loop": trial.tool_loop,
            "second turn": trial.second_turn,
            "prompt cache": trial.prompt_cache,
        }
        for name, run in checks.items():
            try:
                result, detail = await run()
            except (ModelError, CoordinatorError) as error:
                findings.append(Finding(f"{model}: {name}", "failed", str(error)))
                return
            findings.append(Finding(f"{model}: {name}", result, detail))

    async with AppTester(app, config, replay=False) as tester:
        await tester.run(check, user="model-check")
    usages = [call.usage for call in tester.model_calls if call.usage.tokens]
    if usages:
        result, detail = _cost([each.cost_usd for each in usages], tokens=sum(each.tokens for each in usages))
        findings.append(Finding(f"{model}: cost", result, detail))
    return findings


def _cost(costs_usd: list[float | None], *, tokens: float) -> Outcome:
    used = f"{len(costs_usd)} calls used {tokens:,.0f} tokens"
    if None in costs_usd:
        return "warning", f"{used}, at an unknown price; for budgets in money, add the model to [[llm.prices]]"
    return "ok", f"{used}, which cost ${sum(filter(None, costs_usd)):.4f}"


async def check_models(job: ModelCheckJob) -> list[Finding]:
    """Check the job's models, or else those of `[llm]`."""
    config = ClusterConfig(llm=job.llm)
    models = job.models or [config.llm.model, *config.llm.fallback]
    return [finding for model in models for finding in await check_model(config, model)]


if __name__ == "__main__":
    given = msgspec.json.decode(sys.stdin.read(), type=ModelCheckJob)
    json.dump([asdict(each) for each in asyncio.run(check_models(given))], sys.stdout)
