"""A turn's request for a summary of its thread. `summaries.py` has the task that it starts."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

from worker_agent.common.conversation.history import Turn
from worker_agent.runtime.llm.turn_model import TurnModel
from worker_agent.runtime.metering.call import ModelRequest

TOKENS_MIN = 500
"""A history is not summarized to fit a smaller limit, whatever a provider has refused."""
NAMES_MODEL_VERSION_MIN = 3
"""The first cluster version at which the summary task takes a model."""


class SummaryRequest:
    """Decides the arguments of the summary task. They are sent with a model call, and replace those sent before.

    Args:
        model: None for a turn that began before `NAMES_MODEL_VERSION_MIN`.
    """

    def __init__(self, model: TurnModel | None) -> None:
        self._model = model
        self._tokens_max = math.inf
        self._sent: dict[str, Any] = {}

    def limit_to(self, tokens_max: int) -> None:
        """Ask for a summary if the history exceeds `tokens_max`. The lowest limit of a turn applies."""
        self._tokens_max = min(self._tokens_max, max(tokens_max, TOKENS_MIN))

    def arguments_before(self, call: ModelRequest, turns: Sequence[Turn]) -> dict[str, Any] | None:
        """Return the arguments to send before a model call, or None if they have not changed."""
        arguments: dict[str, Any] = {"tokens_max": self._tokens_max}
        if self._model:
            self._model.on_call(call, turns)
            arguments["model"] = self._model.name
            arguments["sent"] = asdict(self._model.best.sent) if self._model.best else None
        if arguments == self._sent:
            return None
        self._sent = arguments
        return arguments
