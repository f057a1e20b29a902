"""Remember the leftover fields of the objects in a graph's state, from loading a checkpoint until storing the next."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any
from weakref import WeakKeyDictionary

from worker_agent.errors import NonDeterministic
from worker_agent.integrations.langgraph.pieces import Ref
from worker_agent.integrations.langgraph.storage import current_adapter
from worker_agent.integrations.langgraph.stored_objects import finding_leftovers, writing_leftovers
from worker_agent.runtime.user_state.leftovers import TypedRead, UnclearOrigin
from worker_agent.runtime.values.field_changes import RenamedField
from worker_agent.sdk.adapter import Adapter
from worker_agent.sdk.context import Context
from worker_agent.sdk.internals import Internals

FIELDS_VERSION_MIN = 3
"""The first cluster version at which every worker knows the key `FIELDS` of a checkpoint."""

_by_attempt: WeakKeyDictionary[Context, dict[tuple[str, str], LoadedState]] = WeakKeyDictionary()


def loaded_state(thread_id: str, namespace: str) -> LoadedState:
    """Return what the running attempt has loaded of one graph's state."""
    states = _by_attempt.setdefault(current_adapter().ctx, {})
    if (thread_id, namespace) not in states:
        states[thread_id, namespace] = LoadedState(thread_id)
    return states[thread_id, namespace]


class LoadedState:
    """The values of one graph's channels that had leftover fields."""

    def __init__(self, thread_id: str) -> None:
        invocation = Internals(current_adapter().ctx).invocation
        self.stores_fields = invocation.current_cluster_version >= FIELDS_VERSION_MIN
        """Whether a checkpoint may name the fields of its graph."""
        self._is_strict = invocation.is_strict
        self._thread_id = thread_id
        self._reads: defaultdict[str, dict[Ref, TypedRead]] = defaultdict(dict)
        """By channel: its value, and the writes to it that were pending."""

    def read(self, channel: str, ref: Ref, load: Callable[[], Any]) -> Any:
        """Return what `load` does, or pause the task if a field in it may have been renamed."""
        with finding_leftovers() as leftovers:
            value = load()
        if leftovers:
            with pausing_on_rename(current_adapter(), self._thread_id):
                for each in leftovers:
                    each.check()
            self._reads[channel][ref] = TypedRead.of(value, leftovers)
        return value

    def writing(self, channel: str, value: Any) -> AbstractContextManager[None]:
        """Return a context in which to serialize a channel's value, so that it keeps its leftover fields."""
        if channel not in self._reads:
            return nullcontext()
        leftovers: dict[int, dict[str, Any]] = {}
        with pausing_on_rename(current_adapter(), self._thread_id):
            for read in self._reads[channel].values():
                leftovers |= read.leftovers_by_id(value, is_strict=self._is_strict)
        return writing_leftovers(leftovers)


@contextmanager
def pausing_on_rename(adapter: Adapter, thread_id: str) -> Iterator[None]:
    """Pause the task if the block finds that a stored field could be lost."""
    try:
        yield
    except (RenamedField, UnclearOrigin) as error:
        if Internals(adapter.ctx).invocation.is_strict:
            adapter.fail(NonDeterministic(error.difference, detail=f"LangGraph thread {thread_id!r}"))
