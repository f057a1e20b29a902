"""Generated handlers with model calls, edited at random while they wait."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from coordinator.common.model.errors import TaskFailed
from tests.support.drivers.deployment import DeployingTester
from tests.support.examples import examples
from worker_agent import App, Context, Step
from worker_agent.runtime.llm.chat.request import ChatRequest
from worker_agent.runtime.llm.messages import Reply
from worker_agent.sdk.llm import Llm
from worker_agent.testing.process import local


@dataclass(frozen=True)
class Call:
    """A model call in the code. Its system prompt begins with its `purpose`, which no edit changes."""

    purpose: str
    reads: str
    """Its user message: the task's "input", or the "previous" reply."""
    is_shown: bool
    is_acted_on: bool
    wording: int = 0
    model: str = "small"


Program = list[Call]
PAID: list[str] = []


def calls(purpose: str) -> st.SearchStrategy[Call]:
    reads = st.sampled_from(["input", "input", "previous"])
    return st.builds(Call, st.just(purpose), reads, st.booleans(), st.booleans())


PROGRAMS = st.integers(1, 4).flatmap(lambda size: st.tuples(*(calls(f"p{n}") for n in range(size))).map(list))


@pytest.fixture(scope="module", autouse=True)
def _model_without_a_server() -> Iterator[None]:
    """Answer each request with its call's purpose."""

    async def ask(_llm: Llm, request: ChatRequest, model: str, **_options: Any) -> Reply:
        purpose = request.messages[0]["content"].split()[0]
        PAID.append(purpose)
        return Reply(text=purpose, model=model)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Llm, "_ask", ask)
        patch.setattr(local, "PATIENCE_S", 0.01)  # It only decides how soon a pause is noticed.
        yield


async def deploy(old: Program, new: Program) -> list[str] | None:
    """Return the replies that the new program ends with, or None if it is paused. It must have no new effect."""
    app = App()
    program = old
    effects: list[str] = []

    async def act(reply: str) -> None:
        effects.append(reply)

    @app.task
    async def job(ctx: Context) -> list[str]:
        replies: list[str] = []
        for call in program:
            text = replies[-1] if replies and call.reads == "previous" else "input"
            system = f"{call.purpose} in wording {call.wording}"
            messages = [{"role": "system", "content": system}, {"role": "user", "content": text}]
            replies.append((await ctx.llm.chat(messages, model=call.model, stream=call.is_shown)).text)
            if call.is_acted_on:
                await ctx.step(Step("act", inputs=[]), act, replies[-1])
        await ctx.wait_for("approval")
        return replies

    PAID.clear()
    async with DeployingTester(app) as tester:
        task = await tester.start("job", user="ann")
        program = new
        await tester.signal(task, "approval")
        assert [call.purpose for call in old] == PAID
        assert effects == [call.purpose for call in old if call.is_acted_on]
        try:
            replies: list[str] = await tester.result(task)
        except TaskFailed as error:
            if "NonDeterministic" not in str(error):
                raise
            return None
        return replies


def reword(program: Program, index: int) -> Program:
    return [replace(call, wording=1) if place == index else call for place, call in enumerate(program)]


def change_model(program: Program) -> Program:
    return [replace(call, model="large") for call in program]


@settings(max_examples=examples(60), deadline=None)
@given(PROGRAMS, st.data())
def test_an_edit_of_one_system_prompt_and_of_all_models_continues(old: Program, data: st.DataObject) -> None:
    new = reword(old, data.draw(st.integers(0, len(old))))
    if data.draw(st.booleans()):
        new = change_model(new)
    assert asyncio.run(deploy(old, new)) == [call.purpose for call in old]


@settings(max_examples=examples(100), deadline=None)
@given(PROGRAMS, st.sampled_from(["insert", "remove", "swap"]), st.data())
def test_no_call_ends_with_the_reply_of_another(old: Program, change: str, data: st.DataObject) -> None:
    """An insertion, a removal or a swap comes together with any ordinary edits."""
    new = list(old)
    places = st.integers(0, len(old) - 1)
    place = data.draw(places)
    if change == "insert":
        new.insert(place, data.draw(calls("guard")))
    elif change == "remove":
        del new[place]
    else:
        other = data.draw(places)
        new[place] = old[other]
        new[other] = old[place]
    for index in data.draw(st.sets(places)):
        new = reword(new, index)
    if data.draw(st.booleans()):
        new = change_model(new)
    if change == "swap" and new[place].wording and new[other].wording:
        # Swapping two stages of a chain and rewording both gives the same requests as only rewording them.
        assume(all(call.reads == "input" for call in new))
    assert asyncio.run(deploy(old, new)) in (None, [call.purpose for call in new])


def test_swapped_stages_of_a_chain_pause() -> None:
    """Each call keeps its user message, so by itself it looks like an edit of its system prompt."""
    chain = [Call(purpose, "previous", is_shown=False, is_acted_on=False) for purpose in ("summarize", "translate")]
    assert asyncio.run(deploy(chain, chain[::-1])) is None
