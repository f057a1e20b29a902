"""Carry a reply's signatures and encrypted reasoning through a tool loop.

Providers want these back with the results of the tool calls, but refuse those of another provider, another key, or an
edited message. So they travel in the message with a seal: an HMAC, under the provider's key, of the address, the model,
what the message says, and the parts. Where the seal does not fit, the message is sent without them. A caller who
supplies a history cannot forge a seal, and so cannot refer to anything that the provider has stored. An account
without a key has no such protection; a cloud identity is only used with APIs that store no responses.
"""

from __future__ import annotations

import hmac
import json
from collections.abc import Mapping
from typing import Any

from pydantic_ai.messages import ModelMessagesTypeAdapter, ModelResponse

from worker_agent.runtime.llm.accounts import Account, ModelName
from worker_agent.runtime.llm.messages import PRIVATE_FIELD


class PrivateParts:
    """Signs and verifies `Reply.private_parts` with an HMAC, for one model on one account."""

    def __init__(self, account: Account, model: ModelName) -> None:
        self._account = account
        self._model = model

    def seal(self, response: ModelResponse, message: Mapping[str, Any]) -> str:
        """Return `response` as signed JSON, to store under PRIVATE_FIELD in `message`, its Chat Completions form."""
        # Without its id, which the library would pass on to features that assume a stored response.
        kept = ModelResponse(
            parts=response.parts,
            model_name=response.model_name,
            provider_name=response.provider_name,
            provider_url=response.provider_url,
            canonical_system=response.canonical_system,
            timestamp=response.timestamp,
        )
        content = ModelMessagesTypeAdapter.dump_json([kept], exclude_none=True).decode()
        return f"{self._signature(message, content)}.{content}"

    def open(self, message: Mapping[str, Any]) -> ModelResponse | None:
        """Return the response stored in a message's PRIVATE_FIELD, or None if it is missing or its HMAC is invalid."""
        signature, _, content = str(message.get(PRIVATE_FIELD, "")).partition(".")
        if not content or not hmac.compare_digest(signature.encode(), self._signature(message, content).encode()):
            return None
        [response] = ModelMessagesTypeAdapter.validate_json(content)
        assert isinstance(response, ModelResponse)
        return response

    def _signature(self, message: Mapping[str, Any], content: str) -> str:
        origin = [self._account.url, self._model.api.value, self._model.name]
        shown = [message.get("content") or "", message.get("tool_calls")]
        signed = json.dumps([origin, shown, content], sort_keys=True)
        return hmac.new(self._account.key.encode(), signed.encode(), "sha256").hexdigest()
