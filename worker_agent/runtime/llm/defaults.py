"""How long a reply may be, if a request does not say. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from coordinator.common.config.sdk import LlmSettings

THINKING_TOKENS = 32_768
"""The default output token limit for a model that reasons.

OpenAI advises at least 25,000. At 65 tokens a second they fit `llm.timeout_s`, which is within `tasks.timeout_s`.
"""
PLAIN_TOKENS = 4_096
"""The default output token limit for a model that does not reason. Many such models refuse a higher limit."""
_REASONING_MODEL = re.compile(r"(?:^|/)(?:gpt-[5-9]|o[1-9])(?!.*(?:chat|search))")


def is_openai_reasoning_model(name: object) -> bool:
    """Return whether a name is that of one of OpenAI's reasoning models, at any address."""
    return bool(_REASONING_MODEL.search(str(name)))


def reply_tokens(settings: LlmSettings, body: Mapping[str, Any]) -> int:
    """Return the output token limit for a request that sets none.

    `ctx.llm.proxy` adds the limit to the request. For an app's own client, it only sizes the quota reservation.
    """
    thinks = body.get("reasoning_effort") or body.get("reasoning") or is_openai_reasoning_model(body.get("model"))
    return settings.reply_tokens_max or (THINKING_TOKENS if thinks else PLAIN_TOKENS)
