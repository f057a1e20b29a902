"""Ask one model after another until one answers, for `ctx.llm` and `ConfiguredModel`.

Pydantic AI has a fallback too, but it cannot act once a stream is open, and could not retract what was streamed.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence

from coordinator.common.model.errors import ConfigError, InvalidRequest
from worker_agent.common.model_errors import ModelError, ModelOutage, ModelRefusal

_log = logging.getLogger("task")


async def first_reply[T](
    models: Sequence[str],
    ask: Callable[[str], Awaitable[T]],
    retract: Callable[[], None],
    *,
    classify: Callable[[Exception], Exception | None] = lambda error: error,
) -> T:
    """Return the reply of the first model that gives one.

    If all fail, it raises an outage if there is one, because the task can then succeed by waiting.

    Args:
        models: The call's own model, and then its fallbacks.
        ask: Sends the request to one model.
        retract: Takes back the text of a model that has failed.
        classify: Returns the ModelError that an exception of `ask` stands for, if any.
    """
    errors: list[Exception] = []
    for model in models:
        if errors:
            _log.warning("%s; falling back to %s", classify(errors[-1]), model)
            retract()
        try:
            return await ask(model)
        except Exception as error:
            if not _goes_on(classify(error), is_fallback=bool(errors)):
                raise
            errors.append(error)
    if len(errors) > 1:
        _log.warning("the fallback %s has failed too: %s", models[-1], classify(errors[-1]))

    outages = [each for each in errors if isinstance(classify(each), ModelOutage)]
    retryable = [each for each in errors if type(classify(each)) is ModelError]
    raise (outages or retryable or errors)[0]


def _goes_on(failure: Exception | None, *, is_fallback: bool) -> bool:
    """Return whether to ask the next model."""
    if is_fallback:  # One that cannot take this request must not hide the first model's failure.
        return isinstance(failure, ModelError | InvalidRequest | ConfigError)
    if isinstance(failure, ModelRefusal):  # Another model would only hide a mistake in the request.
        return failure.is_model_unavailable
    return isinstance(failure, ModelError)
