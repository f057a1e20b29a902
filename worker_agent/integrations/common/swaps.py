"""Keep two runs of an agent from getting each other's replies.

A run is known by its agent and its prompt, and otherwise only by its order (steps.py). Its instructions may be edited,
and its recorded calls then stand. So among *twins*, which are runs with the same agent and prompt, a swap or an
insertion can look like an edit. As in rule 4 of runtime/replay/operations/model_calls.py, the task is paused if a
run now starts as one of its twins did, or if two twins with the same history have both changed their instructions.
"""

from __future__ import annotations

from typing import NamedTuple
from weakref import WeakKeyDictionary

from coordinator.fleet.tasks.differences import Difference
from worker_agent.errors import NonDeterministic
from worker_agent.runtime.replay.entries.identity import digest
from worker_agent.runtime.replay.operations.model_calls import ADVICE_FOR_DOUBT
from worker_agent.sdk.context import Context
from worker_agent.sdk.internals import Internals


class _Start(NamedTuple):
    """The digests of what a run's first request has besides the prompt."""

    instructions: str
    history: str


class _Edit(NamedTuple):
    old: _Start
    new: _Start


_edits = WeakKeyDictionary[Context, dict[str, _Edit]]()
"""For each attempt, the agent runs whose instructions or history differ from the journal's, by journal value name."""


class SwapCheck:
    """Pauses the task if an agent's run may get the recorded replies of another run with the same prompt.

    Create it where the run has got its `token` from `draw_token`. `prompt` and `history` are digests.
    """

    def __init__(self, ctx: Context, agent_name: str, *, token: str, prompt: str, history: str = "") -> None:
        self._ctx = ctx
        self._replay = Internals(ctx).replay
        self._agent_name = agent_name
        self._history = history
        self._twins_prefix = f"{self._replay.scope.path}/start of {digest([agent_name, prompt])} "
        self._name = self._twins_prefix + token
        self._is_done = False

    async def before_request(self, instructions: object) -> None:
        """Record or compare the instructions of the run's first request. Raises NonDeterministic."""
        if self._is_done:
            return
        self._is_done = True
        start = _Start(digest(instructions), self._history)
        recorded = await self._replay.recall(self._name)
        if recorded == start._asdict():
            return
        if recorded:
            if await self._may_be_swapped(start):
                self._pause_unless_accepted(start)
            _edits.setdefault(self._ctx, {})[self._name] = _Edit(old=_Start(**recorded), new=start)
        # An edit is recorded too. Otherwise a later twin with the new instructions would make it look like a swap.
        self._replay.remember(self._name, start._asdict())

    async def _may_be_swapped(self, start: _Start) -> bool:
        edits = _edits.get(self._ctx, {})
        for name in [each for each in self._replay.journal.values if each.startswith(self._twins_prefix)]:
            edit = edits.get(name)
            recorded = edit.old if edit else _Start(**await self._replay.recall(name))
            if start == recorded:
                return True
            # Equal runs, as in a loop, may have each other's replies.
            if edit and edit.new.history == start.history and edit.new.instructions != start.instructions:
                return True
        return False

    def _pause_unless_accepted(self, start: _Start) -> None:
        summary = f"runs of agent {self._agent_name!r} with the same prompt have other instructions, as if swapped"
        difference = Difference(summary=summary, advice=ADVICE_FOR_DOUBT, can_keep_reply=True)
        if not self._replay.questions.is_accepted(difference, change=[self._name, start]):
            self._replay.fail(NonDeterministic(difference))
