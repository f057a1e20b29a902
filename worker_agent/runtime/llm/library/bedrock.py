"""The models of Amazon Bedrock, through its Converse API."""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import replace
from typing import Any

import boto3
import httpx2
from anyio.to_thread import current_default_thread_limiter
from botocore import UNSIGNED
from botocore.config import Config
from botocore.exceptions import BotoCoreError
from pydantic_ai.messages import ModelMessage, TextPart, ToolCallPart, ToolReturnPart, UserPromptPart
from pydantic_ai.models import Model, ModelRequestParameters
from pydantic_ai.models.bedrock import BedrockConverseModel
from pydantic_ai.providers.bedrock import BedrockProvider

from coordinator.common.model.errors import ConfigError
from worker_agent.runtime.llm.accounts import NO_KEY, Account, ModelName
from worker_agent.runtime.llm.endpoint import IDLE_CONNECTIONS_MAX
from worker_agent.runtime.llm.library.reported import ReportedModel

_THREADS_MAX = 10_000
"""The size to which AnyIO's thread limit is raised, because each Bedrock call occupies one thread.

The task pool's slots should limit concurrent calls, and not AnyIO's default of 40 threads.
"""


def create_model(name: ModelName, account: Account, http: httpx2.AsyncClient) -> Model:
    """Return a model with the timeouts of `http`. boto3 has its own connections. Raises ConfigError."""
    try:
        client = _create_client(account, http.timeout)
    except BotoCoreError as error:
        raise ConfigError([f"ctx.llm cannot create a client for bedrock: {error}"]) from None
    return ReportedModel(_BedrockModel(name.name, provider=BedrockProvider(bedrock_client=client)), priced_as="aws")


def _create_client(account: Account, timeout: httpx2.Timeout) -> Any:
    has_key = account.key != NO_KEY
    session = boto3.Session()
    region = os.environ.get("AWS_REGION") or session.region_name  # boto3 reads only AWS_DEFAULT_REGION.
    if not region and has_key and account.url:
        region = "unused"  # It would only choose the address and go into a signature.
    if not region:
        raise ConfigError(["ctx.llm has no region for bedrock; set AWS_REGION where it runs"])
    if not has_key and session.get_credentials() is None:
        advice = "set AWS_BEARER_TOKEN_BEDROCK where it runs, or give the machine a role"
        raise ConfigError([f"ctx.llm has no credentials for bedrock; {advice}"])
    config = Config(
        signature_version=UNSIGNED if has_key else "v4",
        retries={"total_max_attempts": 1},
        connect_timeout=timeout.connect,
        read_timeout=timeout.read,
        max_pool_connections=IDLE_CONNECTIONS_MAX,
    )
    client = session.client("bedrock-runtime", region_name=region, endpoint_url=account.url or None, config=config)

    def add_key(request: Any, **_: object) -> None:
        request.headers["Authorization"] = f"Bearer {account.key}"

    if has_key:  # boto3's own support for keys would still search for credentials, and refuses a proxy without TLS.
        client.meta.events.register("before-send", add_key)
    client.meta.events.register("after-call.bedrock-runtime.ConverseStream", _make_interruptible)
    return client


def _make_interruptible(http_response: Any, parsed: dict[str, Any], **_: object) -> None:
    """Let a stream be closed while a thread reads it.

    The library's own way fails after `Connection: close`, and a Stop would then wait for the model's next word.
    """
    raw = http_response.raw

    def close() -> None:
        if not raw.closed:
            with suppress(OSError, RuntimeError, ValueError):  # It has just ended.
                raw.shutdown()
        raw.close()

    if "stream" in parsed:
        parsed["stream"].close = close


class _BedrockModel(BedrockConverseModel):
    def prepare_messages(
        self, messages: list[ModelMessage], model_request_parameters: ModelRequestParameters | None = None
    ) -> list[ModelMessage]:
        current_default_thread_limiter().total_tokens = _THREADS_MAX  # It can only be set on the event loop.
        messages = super().prepare_messages(messages, model_request_parameters)
        parameters = model_request_parameters
        if parameters is None or parameters.function_tools or parameters.output_tools:
            return messages
        # Converse refuses earlier tool calls in a request that offers no tools.
        return [_without_tool_parts(message) for message in messages]


def _without_tool_parts(message: Any) -> Any:
    return replace(message, parts=[_as_text(part) for part in message.parts])


def _as_text(part: Any) -> Any:
    if isinstance(part, ToolCallPart):
        return TextPart(f"[Called {part.tool_name} with {part.args_as_json_str()}]")
    if isinstance(part, ToolReturnPart):
        return UserPromptPart([f"[The tool {part.tool_name} returned: {part.model_response_str()}]", *part.files])
    return part
