"""The steps in flight, as the waits and the task's timeout see them.

A step is in flight from the moment when it asks to start until its outcome is recorded. An adapter may also count a
block that is no step (`Adapter.working`), so this nesting is kept apart from that of the scopes.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Protocol

from coordinator.fleet.tasks.entry_details import Role


@dataclass(eq=False, slots=True, kw_only=True)
class Work:
    """A step that has asked to start, and whose outcome has not been recorded yet."""

    name: str
    parent: Work | None
    role: Role
    may_repeat: bool
    """Whether it may start again after the task's `timeout_s` has cut it off."""
    must_finish: bool = False
    """Whether an interruption waits for it, because starting it again could repeat an effect."""
    provider_waits: int = 0
    """How many model calls inside it are waiting for their provider."""
    is_action: bool = True
    """Whether the step is irreversible, so that the reads before it cannot be redone. See state/actions.py."""
    is_node: bool = False
    """Whether it is a framework's graph node, which may start again once it has called a model."""
    open_waits: int = 0
    """How many waits inside it have not ended. It counts as running only without any."""
    has_effects: bool = False
    """Whether a step with the role "effect" has finished inside it."""
    until_s: float = 0
    """The event-loop time at which the step's own timeout expires, or 0 if it has none."""
    waits_for_provider: bool = True
    """Whether model calls inside the step may wait out a provider's outage (`Step.wait_for_provider`).

    operations/resending.py uses this and the next two fields.
    """
    outage_since_ms: int = 0
    """The Unix time since which an outage has failed the model calls directly inside the step, or 0."""
    excused_until_s: float = 0
    """The event-loop time up to which waits for a provider have been added to `until_s`, so overlaps count once."""

    @property
    def may_have_effects(self) -> bool:
        """Whether it runs the app's code, so that starting it again may repeat an action."""
        return self.role == "effect" or self.is_node

    def chain(self) -> list[Work]:
        """Return this step and those around it."""
        return [self, *self.parent.chain()] if self.parent else [self]


current_work: ContextVar[Work | None] = ContextVar("work", default=None)
"""The innermost step in flight around the current code."""
before_effect: ContextVar[Callable[[str], None] | None] = ContextVar("before_effect", default=None)
"""An adapter's callback, which is called with a step's name before each step with the role "effect" starts."""


class EffectWatcher(Protocol):
    """An adapter's view of the journaled calls in code that its framework may run again, such as a graph's node."""

    def on_journaled_call(self) -> None:
        """Note that the next write records the result of a step with the role "effect", or the start of a wait."""

    def on_single_run_step(self) -> None:
        """Note that the code calls a step with `at_most_once`, which may then run or be replayed."""

    def before_action(self, name: str, *, is_counted: bool) -> None:
        """Note that the code is about to do what cannot be taken back. Raise to stop it.

        `is_counted` is set if the code makes the same number of these calls whenever it takes the same way.
        """


effect_watcher: ContextVar[EffectWatcher | None] = ContextVar("effect_watcher", default=None)


def report_action(name: str, *, is_counted: bool = False) -> None:
    """Call `EffectWatcher.before_action`, if the current code has a watcher."""
    watcher = effect_watcher.get()
    if watcher:
        watcher.before_action(name, is_counted=is_counted)


def report_journaled_call() -> None:
    """Call `EffectWatcher.on_journaled_call`, if the current code has a watcher."""
    watcher = effect_watcher.get()
    if watcher:
        watcher.on_journaled_call()


def report_single_run_step() -> None:
    """Call `EffectWatcher.on_single_run_step`, if the current code has a watcher."""
    watcher = effect_watcher.get()
    if watcher:
        watcher.on_single_run_step()
