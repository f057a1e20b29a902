"""The steps in flight, as the waits and the task's timeout see them.

A step is in flight from the moment when it asks to start until its outcome is recorded. An adapter may also count a
block that is no step (`Adapter.working`), so this nesting is kept apart from that of the scopes.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass

from worker_agent.runtime.replay.entries.records import Role


@dataclass(eq=False, slots=True, kw_only=True)
class Work:
    """A step in flight."""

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
    """See state/actions.py."""
    is_node: bool = False
    """Whether it is a framework's graph node, which may start again once it has called a model."""
    is_queued: bool = False
    """Whether it is a transaction that waits for another branch to leave the workspace."""
    has_effects: bool = False
    """Whether a step with the role "effect" has finished inside it."""
    until_s: float = 0
    """The end of its own timeout, on the loop's clock."""
    waits_for_provider: bool = True
    """See `Step`. This and the next two fields belong to operations/resending.py."""
    outage_since_ms: int = 0
    """Since when the model calls directly inside it have failed, or 0."""
    excused_until_s: float = 0
    """`until_s` already allows for the waits for a provider up to this time."""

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
"""Set by an adapter. It gets the name of each step that the current code starts and that may have an effect."""
