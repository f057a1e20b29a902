"""Hold back the calls to a model whose rate limit is reached. Providers limit each model separately. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field

from coordinator.common.runtime.backoff import Backoff

PAUSE_S_MAX = 300.0
"""Other tasks try the model after this long, because a long Retry-After may be wrong."""


@dataclass(slots=True)
class _Pause:
    until_s: float = 0.0
    backoff: Backoff = field(default_factory=lambda: Backoff(1.0, 30.0))


class ModelPauses:
    """The pauses of models. The caller's names for them also tell hosts and API keys apart."""

    def __init__(self) -> None:
        self._pauses: dict[str, _Pause] = {}

    def left_s(self, model: str, now_s: float) -> float:
        """Return how long a model is still paused, or 0."""
        return max(0, pause.until_s - now_s) if (pause := self._pauses.get(model)) else 0

    def backoff_s(self, model: str, now_s: float) -> float:
        """Return the delay after a refusal that names none. Requests that are refused together count as one step."""
        return self.left_s(model, now_s) or self._pause(model, now_s).backoff.next_s()

    def extend(self, model: str, now_s: float, delay_s: float) -> None:
        """Pause a model for at least a delay, up to PAUSE_S_MAX."""
        pause = self._pause(model, now_s)
        pause.until_s = max(pause.until_s, now_s + min(delay_s, PAUSE_S_MAX))

    def on_success(self, model: str) -> None:
        """Restart a model's backoff."""
        if pause := self._pauses.get(model):
            pause.backoff.reset()

    def _pause(self, model: str, now_s: float) -> _Pause:
        if model not in self._pauses:  # Callers choose the names, so old ones must not pile up.
            self._pauses = {name: each for name, each in self._pauses.items() if now_s - each.until_s < PAUSE_S_MAX}
            self._pauses[model] = _Pause(now_s)
        return self._pauses[model]
