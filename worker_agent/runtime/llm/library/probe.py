"""Send a model one short request outside any task, to learn whether its provider accepts the key and the name."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

import httpx2
from pydantic_ai import direct
from pydantic_ai import exceptions as library
from pydantic_ai.messages import ModelRequest

from coordinator.common.config.sdk import LlmSettings
from worker_agent.runtime.llm.accounts import Account, ModelName
from worker_agent.runtime.llm.endpoint import http_options
from worker_agent.runtime.llm.library import failures
from worker_agent.runtime.llm.library.catalog import Catalog
from worker_agent.runtime.llm.library.reported import ReportedModel
from worker_agent.runtime.metering.attribution import already_metered

TIMEOUT_S = 20.0
REPLY_TOKENS = 16
"""The output token limit of the test request, which is the lowest that OpenAI accepts.

A truncated reply still proves that the API key and the model name are valid.
"""


@dataclass(frozen=True)
class ProbeFailure:
    """Why a model has not answered."""

    message: str
    is_key_rejected: bool = False
    is_model_rejected: bool = False
    """Whether the model is unknown, or closed to this account."""


async def probe(name: ModelName, account: Account, settings: LlmSettings) -> ProbeFailure | None:
    """Send a model a test request, and return the failure, or None if it answers.

    No user is charged. Raises the same errors as `Catalog.get`.
    """
    async with httpx2.AsyncClient(**http_options(settings)) as http:
        model = await Catalog(http).get(name, account)
        if isinstance(model, ReportedModel):  # The wrapper needs a task.
            model = model.wrapped
        messages = [ModelRequest.user_text_prompt("Say OK.")]
        try:
            with already_metered():
                async with asyncio.timeout(TIMEOUT_S):
                    await direct.model_request(
                        model, messages, model_settings={"max_tokens": REPLY_TOKENS}, instrument=False
                    )
        except TimeoutError:
            return ProbeFailure(f"the model endpoint at {account.host} has not answered within {TIMEOUT_S:g} s")
        except Exception as error:
            return _explain(error, account)
    return None


def _explain(error: Exception, account: Account) -> ProbeFailure:
    failure = failures.translate(error, account.host)
    if failure is None:  # Its own message may quote a key.
        return ProbeFailure(f"the request to {account.host} failed: {type(error).__name__}; check the base URL")
    message = str(failure).replace(account.key, "[key]")
    if not isinstance(error, library.ModelHTTPError):
        return ProbeFailure(message)
    status = error.status_code
    # Some providers, such as Gemini and Bedrock, say the same with 400. The library knows their codes.
    return ProbeFailure(
        message,
        is_key_rejected=status == 401 or (status == 400 and isinstance(error, library.ModelAuthenticationError)),
        is_model_rejected=status in (403, 404) or (status == 400 and isinstance(error, library.ModelNotFoundError)),
    )
