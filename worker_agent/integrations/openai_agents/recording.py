"""Record the answers of a callback of the app, by the rules in common/callbacks.py."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from worker_agent.integrations.common.callbacks import Callback, Kind, Run
from worker_agent.integrations.openai_agents.runner_call import current_call


class Recorded:
    """Takes the place of a callback. Outside a durable run it only calls that, and it has the callback's attributes."""

    def __init__(self, function: Callable[..., Any], kind: Kind, label: str) -> None:
        self.__wrapped__ = function
        self._callback = Callback(function, kind, label)

    def __getattr__(self, name: str) -> Any:
        if name == "__wrapped__" or (name.startswith("__") and name not in ("__name__", "__qualname__")):
            raise AttributeError(name)  # `copy` and `pickle` must find this object's own methods.
        return getattr(self.__wrapped__, name)

    def __call__(self, *arguments: Any) -> Any:
        """Return the callback's result. In a durable run, return an awaitable for it."""
        current = current_call.get()
        if not current:
            return self.__wrapped__(*arguments)
        return self._callback.answer(Run(current.ctx, current.token, current.context), arguments)
