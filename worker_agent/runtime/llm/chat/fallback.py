"""Ask one model after another until one answers.

Pydantic AI has a fallback too, but it cannot act once a stream is open, and could not retract what was streamed.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence

from coordinator.common.model.errors import ConfigError, InvalidRequest
from worker_agent.runtime.llm.errors import ModelError, ModelOutage, ModelRefusal
from worker_agent.runtime.llm.messages import Reply

_log = logging.getLogger("task")


async def first_reply(
    models: Sequence[str], ask: Callable[[str], Awaitable[Reply]], retract: Callable[[], None]
) -> Reply:
    """Return the reply of the first model that gives one. `retract` takes back the text of one that has failed.

    Raises:
        ModelRefusal: The first model has refused the request. Another model would only hide that mistake.
        ModelError: All have failed. It is an outage if any has one, because the task can then succeed by waiting.
    """
    first, *others = models
    try:
        return await ask(first)
    except ModelRefusal:
        raise
    except ModelError as error:
        failure = error

    for model in others:
        _log.warning("%s; falling back to %s", failure, model)
        retract()
        try:
            return await ask(model)
        except (ModelError, InvalidRequest, ConfigError) as error:
            _log.warning("the fallback %s has failed too: %s", model, error)
            if isinstance(error, ModelOutage) and not isinstance(failure, ModelOutage):
                failure = error
    raise failure
