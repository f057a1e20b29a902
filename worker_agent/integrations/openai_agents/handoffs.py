"""Continue a replay with the agent that a `Handoff` of the app's own has first chosen.

An agent cannot be stored. So the journal has a `_Choice`, and a replay looks for that agent in what its own run can
reach. The process remembers no agent: a replay may run in another process, and an agent may hold one user's data.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple

from agents import Agent, Handoff

from coordinator.fleet.tasks.differences import Difference
from worker_agent.errors import NonDeterministic
from worker_agent.integrations.common.callbacks import Answer, Callback, Kind, Run
from worker_agent.integrations.openai_agents.runner_call import RunnerCall
from worker_agent.runtime.replay.entries.identity import digest
from worker_agent.sdk.adapter import Adapter

Invoke = Callable[[Any, str], Awaitable[Any]]

_AMONG_HANDOFFS = "among the handoffs"
_ADVICE = "list the first agent in the handoff's target_agents, under a name that no other agent has"


class _Choice(NamedTuple):
    """What the journal has of the chosen agent, as a list."""

    name: str
    traits: str
    """Tells it from other agents of that name, such as its clones. A deployment may change it."""
    place: str
    """Where it was before the callback ran: a key of `_places`, or _AMONG_HANDOFFS. Otherwise it is ""."""


class _Outcome(NamedTuple):
    choice: _Choice | None
    """The first choice. None if the callback has never returned."""
    returned: Agent[Any] | None
    """What the callback has returned in this attempt. None if it has raised."""


_KIND = Kind(
    question=lambda _run, arguments: arguments,
    split=lambda outcome, _: Answer(outcome.choice, outcome.returned) if outcome.choice else None,
    join=lambda answer, _: _Outcome(_Choice(*answer.decision), answer.value),
    stores_value=False,
)


async def choose_agent(
    current: RunnerCall, handoff: Handoff[Any, Any], invoke: Invoke, *, context: Any, arguments: str
) -> Agent[Any]:
    """Call a handoff's `on_invoke_handoff`, and return the agent that it has returned the first time.

    Raises:
        NonDeterministic: The callback now returns another agent, and the first cannot be found.
    """
    listed = _reachable([*handoff.target_agents, current.first_agent, current.agent])
    errors: list[Exception] = []

    async def call(context: Any, arguments: str) -> _Outcome:
        # A variable that the callback itself sets may have another user's agent by the time of a replay.
        places = _places(handoff, invoke)
        try:
            agent = await invoke(context, arguments)
        except Exception as error:  # In a replay, the data from which it has chosen may be gone.
            errors.append(error)
            return _Outcome(None, None)
        other_place = _AMONG_HANDOFFS if any(each is agent for each in listed) else ""
        place = next((key for key, each in places.items() if each is agent), other_place)
        return _Outcome(_Choice(agent.name, await _traits(agent), place), agent)

    callback = Callback(call, _KIND, f"on_invoke_handoff of {handoff.tool_name}")
    outcome: _Outcome = await callback.answer(Run(current.ctx, current.token, current.context), (context, arguments))
    choice, returned = outcome
    if choice:
        in_place = _places(handoff, invoke).get(choice.place)
        found = await _find(choice, in_place=in_place, returned=returned, listed=listed)
        if found:
            return found
    if not choice or not returned:
        raise errors[0]
    summary = (
        f"handoff {handoff.tool_name!r} now chooses agent {returned.name!r}, "
        f"and its first choice {choice.name!r} cannot be found"
    )
    Adapter(current.ctx).fail(NonDeterministic(Difference(summary=summary, advice=_ADVICE)))


async def _find(
    choice: _Choice, *, in_place: Agent[Any] | None, returned: Agent[Any] | None, listed: list[Agent[Any]]
) -> Agent[Any] | None:
    """Return the agent that a choice stands for, or None if there is none, or several."""
    for agent in (in_place, returned):
        if agent and agent.name == choice.name and await _traits(agent) == choice.traits:
            return agent
    namesakes = [each for each in listed if each.name == choice.name]
    unchanged = [each for each in namesakes if await _traits(each) == choice.traits]
    if len(unchanged) == 1:
        return unchanged[0]

    # A deployment may have edited the agent.
    if returned and returned.name == choice.name:
        return returned
    # If the callback has made the agent, a listed one of that name is only its template.
    return namesakes[0] if choice.place and len(namesakes) == 1 else None


async def _traits(agent: Agent[Any]) -> str:
    await agent._bind_configuration()
    instructions = agent.instructions
    if not isinstance(instructions, str):
        instructions = getattr(instructions, "__qualname__", "")
    model = agent.model if isinstance(agent.model, str) else ""
    return digest([instructions, model, [tool.name for tool in agent.tools]])


def _reachable(starts: Iterable[object]) -> list[Agent[Any]]:
    """Return some agents, and those to which their handoffs are known to lead."""
    found: dict[int, Agent[Any]] = {}
    unvisited = list(starts)
    while unvisited:
        each = unvisited.pop()
        if isinstance(each, Handoff):
            unvisited += [*each.target_agents, each._agent_ref and each._agent_ref()]
        elif isinstance(each, Agent) and id(each) not in found:
            found[id(each)] = each
            unvisited += each.handoffs
    return list(found.values())


def _places(handoff: Handoff[Any, Any], invoke: Invoke) -> dict[str, Agent[Any]]:
    """Return the agents that a callback has at hand, by keys that mean the same in every process."""
    places = {f"target {index}": agent for index, agent in enumerate(handoff.target_agents)}
    for name, value in _variables(invoke):
        if _is_agent(value):
            places[name] = value
        elif type(value) is dict and _is_agent(next(iter(value.values()), None)):
            places |= {f"{name}[{key!r}]": each for key, each in value.items() if _is_agent(each)}
    return places


def _variables(invoke: Invoke) -> Iterator[tuple[str, Any]]:
    """Yield the variables of a function's module, and those of its closure."""
    function: Any = getattr(invoke, "func", invoke)  # It may be a `partial`.
    yield from list(getattr(function, "__globals__", {}).items())
    for index, cell in enumerate(getattr(function, "__closure__", None) or ()):
        with suppress(ValueError):  # It has no value yet.
            yield function.__code__.co_freevars[index], cell.cell_contents


def _is_agent(value: object) -> bool:
    return issubclass(type(value), Agent)  # `isinstance` would make a lazy proxy load its object.
