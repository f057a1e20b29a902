"""An adapter does what its framework would, whichever effect raises. Only a cluster retries tasks."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import pytest

from coordinator.client import ClusterClient
from coordinator.common.model.errors import TaskFailed
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster
from tests.support.apps import documented_patterns
from tests.support.cluster import unique_name
from tests.support.servers.scripted_model import ScriptedModel, call, script
from tests.support.waiting import WAIT_S, wait_until
from worker_agent.common.conversation.tool_results import OUTCOME_UNKNOWN
from worker_agent.testing import ModelRequest

pytestmark = pytest.mark.full

FIRST = [call("work", name="first")]
IN_A_ROW = script("s", FIRST, [call("work", name="second")], "done")
SIDE_BY_SIDE = script("s", [call("work", name="left"), call("work", name="right")], "done")
PAYMENT = script("s", FIRST, [call("pay")], "done")
DELEGATION = script("s", [call("delegate", input=script("inner", [call("work", name="second")], "did it"))], "done")

PATTERNS = {
    **dict.fromkeys(
        [
            *("langgraph.later_node", "langgraph.typed_choice", "langgraph.same_node", "langgraph.map_reduce"),
            *("langgraph.subgraph", "langgraph.functional", "langgraph.retry_policy"),
        ],
        "go",
    ),
    **dict.fromkeys(
        [
            *("langgraph.tools", "langgraph.retry_middleware", "langgraph.handled_errors"),
            *("pydantic_ai.tools", "pydantic_ai.model_retry", "pydantic_ai.error_hook", "pydantic_ai.output_validator"),
            *("openai_agents.tools", "openai_agents.raising", "openai_agents.streamed", "openai_agents.hooks"),
            *("openai_agents.input_guardrail", "openai_agents.output_guardrail"),
        ],
        IN_A_ROW,
    ),
    **{f"{each}.parallel_tools": SIDE_BY_SIDE for each in ("langgraph", "pydantic_ai", "openai_agents")},
    **{f"{each}.approval": PAYMENT for each in ("langgraph", "pydantic_ai", "openai_agents")},
    "openai_agents.raising_approval": PAYMENT,
    "pydantic_ai.delegate": DELEGATION,
    "openai_agents.agent_as_tool": DELEGATION,
    "openai_agents.handoff": script("s", [call("transfer_to_clerk")], FIRST, "done"),
}
"""The user's message for each pattern of documented_patterns.py."""


@dataclass
class Observed:
    """What one turn has done."""

    reply: str
    error: str
    """The class of the exception that has ended it, or ""."""
    effects: dict[str, int]
    prompts: list[list[tuple[str, str, str]]]
    """For each model call, the role, tool and text of the parts of its conversation."""


@pytest.fixture(scope="module")
def cluster(model: ScriptedModel, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with app_cluster(tmp_path_factory.mktemp("patterns"), f"{documented_patterns.__name__}:app", workers=1) as running:
        yield running


async def observe(model: ScriptedModel, job: str, turn: Callable[[], Awaitable[str]]) -> Observed:
    observed = Observed(reply="", error="", effects={}, prompts=[])
    earlier_effects = Counter(model.visits(job))
    choose = model.choose

    def record(request: ModelRequest) -> Any:
        parts = [each for each in request.parts if each.kind != "tool_definition"]
        observed.prompts.append([(each.role, each.name, each.text) for each in parts])
        return choose(request)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(model, "choose", record)
        try:
            observed.reply = await turn()
        except TaskFailed as error:
            observed.error = str(error.__notes__[0])
        except Exception as error:
            observed.error = type(error).__name__
    observed.effects = dict(Counter(model.visits(job)) - earlier_effects)
    return observed


async def native_turns(model: ScriptedModel, pattern: str, failing: str) -> list[Observed]:
    """Run a turn in which one effect raises, and unless that fails, a second one."""
    job = unique_name("job")
    documented_patterns.current_turn.set(documented_patterns.Turn(job))
    turn = partial(documented_patterns.build(pattern).natively, PATTERNS[pattern])
    model.fail(f"{job}/{failing}", 500)
    first = await observe(model, job, turn)
    return [first] if first.error else [first, await observe(model, job, turn)]


def post_and_approve(client: ClusterClient, message: str, *, job: str, pattern: str) -> str:
    turn = client.threads.post("chat", message, user=job, thread=pattern)
    while True:
        wait_until(lambda: turn.get().finished_unix_ms or turn.get().wait.signals, "it ends or asks")
        task = turn.get()
        if task.finished_unix_ms:
            break
        for signal in task.wait.signals:
            turn.signal(signal, True, idempotency_key=signal)
    try:
        reply = str(turn.result(WAIT_S))
    except TaskFailed as error:
        assert task.failures == 1
        error.add_note(task.error.partition(":")[0])
        raise
    return post_and_approve(client, "approve", job=job, pattern=pattern) if reply == "Pay?" else reply


def with_safer_words(native: Observed) -> Observed:
    """Apply the one intended difference: the OpenAI Agents SDK would let the model think that nothing was paid."""
    prompts = [
        [(role, name, OUTCOME_UNKNOWN if "An error occurred" in text else text) for role, name, text in prompt]
        for prompt in native.prompts
    ]
    return replace(native, prompts=prompts)


@pytest.mark.parametrize("pattern", PATTERNS)
async def test_a_turn_and_the_next_do_what_they_do_natively(
    cluster: LocalCluster, model: ScriptedModel, pattern: str
) -> None:
    sound = (await native_turns(model, pattern, failing="nothing"))[0]
    assert sound.effects
    assert not sound.error
    for failing in ["nothing", *sound.effects]:
        expected = await native_turns(model, pattern, failing)
        if (pattern, failing) == ("openai_agents.approval", "pay"):
            expected = [with_safer_words(each) for each in expected]

        job = unique_name("job")
        post = partial(post_and_approve, cluster.client(), PATTERNS[pattern], job=job, pattern=pattern)
        model.fail(f"{job}/{failing}", 500)
        first = await observe(model, job, partial(asyncio.to_thread, post))
        assert first == expected[0], failing
        second = await observe(model, job, partial(asyncio.to_thread, post))
        if first.error:  # Natively, a failed turn is lost or spoils the conversation. The adapter keeps it.
            assert replace(second, prompts=[]) == replace(sound, prompts=[]), failing
        else:
            assert second == expected[1], failing


RAISING = ["langgraph.tools", "pydantic_ai.tools", "openai_agents.raising"]


@pytest.mark.parametrize("pattern", RAISING)
def test_an_outage_does_not_repeat_a_tool_whose_exception_was_caught(
    cluster: LocalCluster, model: ScriptedModel, pattern: str
) -> None:
    job = unique_name("apologize")
    model.fail(f"{job}/second", 500)
    model.fail(f"{job}/model/0", 503)
    turn = cluster.client().threads.post("catching", IN_A_ROW, user=job, thread=pattern)
    assert turn.result(WAIT_S) == "Sorry."
    assert model.visits(job) == {"first": 1, "second": 1, "model/0": 2}


@pytest.mark.parametrize("pattern", RAISING)
def test_only_a_redrive_runs_a_failed_tool_again(cluster: LocalCluster, model: ScriptedModel, pattern: str) -> None:
    """That also holds if the handler raises an exception of its own in place of the tool's."""
    job = unique_name("wrap")
    client = cluster.client()
    model.fail(f"{job}/second", 500)
    turn = client.threads.post("catching", IN_A_ROW, user=job, thread=pattern)
    with pytest.raises(TaskFailed, match="the agent has failed"):
        turn.result(WAIT_S)
    assert turn.get().failures == 1
    client.queues.redrive([turn.id])
    assert turn.result(WAIT_S).startswith("done")
    assert model.visits(job) == {"first": 1, "second": 2}


@pytest.mark.parametrize("pattern", RAISING)
def test_a_handler_may_ask_for_a_retry(cluster: LocalCluster, model: ScriptedModel, pattern: str) -> None:
    job = unique_name("retry")
    model.fail(f"{job}/second", 500)
    turn = cluster.client().threads.post("catching", IN_A_ROW, user=job, thread=pattern)
    assert turn.result(WAIT_S).startswith("done")
    assert model.visits(job) == {"first": 1, "second": 2}


@pytest.mark.parametrize("pattern", RAISING)
def test_an_outage_and_the_handlers_own_step_are_still_retried(
    cluster: LocalCluster, model: ScriptedModel, pattern: str
) -> None:
    job = unique_name("job")
    model.fail(f"{job}/model/1", 503)
    model.fail(f"{job}/save", 500)
    turn = cluster.client().threads.post("afterwards", script(job, FIRST, "done"), user=job, thread=pattern)
    assert turn.result(WAIT_S).startswith("done")
    assert model.visits(job) == {"model/0": 1, "first": 1, "model/1": 2, "save": 2}


def test_a_second_question_fails_where_langgraph_would_pay_twice(cluster: LocalCluster, model: ScriptedModel) -> None:
    job = unique_name("job")
    with pytest.raises(TaskFailed, match="after an answer"):
        post_and_approve(cluster.client(), "go", job=job, pattern="langgraph.invoices")
    assert model.visits(job) == {"first": 1}


@pytest.mark.parametrize("framework", ["langgraph", "pydantic_ai", "openai_agents"])
def test_a_model_that_insists_gets_one_question_in_each_turn(
    cluster: LocalCluster, model: ScriptedModel, framework: str
) -> None:
    job = unique_name("job")
    client = cluster.client()
    pattern = f"{framework}.approval"
    turn = client.threads.post("chat", script(job, *[[call("pay")]] * 9), user=job, thread=pattern)
    wait_until(lambda: turn.get().wait.signals, "it asks")
    turn.signal(turn.get().wait.signals[0], False)
    with pytest.raises(TaskFailed, match="That was not approved"):
        turn.result(WAIT_S)
    events = client.threads.read(pattern, user=job).events
    assert Counter(each.type for each in events if each.type in ("approval", "tool")) == {"approval": 1, "tool": 4}
    assert post_and_approve(client, script("s", [call("pay")], "paid"), job=job, pattern=pattern).startswith("paid")
    assert model.visits(job)["pay"] == 1
