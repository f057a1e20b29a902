"""Identify a call of `ctx.llm`, so that a replay can tell which parts of its request have changed. Pure.

replay/operations/model_calls.py decides what follows from a change.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, NoReturn

from coordinator.fleet.tasks.model_calls import REPLY_STEP
from worker_agent.runtime.replay.entries.identity import CallIdentity, ModelRequest, digest, fingerprint
from worker_agent.runtime.replay.operations.model_calls import FORMAT_INPUT
from worker_agent.runtime.replay.state.actions import STREAM_INPUT

_SYSTEM_ROLES = ("system", "developer")
_PART_NAMES = {"user": "user messages", "assistant": "assistant messages", "tool": "tool results"}
_NOT_OPTIONS = ("messages", "prompt", "response_format")
_DIGEST_CHARS = 16
"""The length to which the digests of a request's conversation, system prompt and options are truncated.

They are short because they are compared only within one task, and every model call stores them.
"""


def identify_model_call(
    fields: Mapping[str, Any], messages: Sequence[Mapping[str, Any]], *, is_shown: bool
) -> CallIdentity:
    """Return the identity of a model call.

    Args:
        fields: The request as plain JSON. It lacks the defaults of `[llm]`, so a change of those is no difference.
        messages: All of its messages, before any were dropped to fit a budget. A longer system prompt drops more.
        is_shown: Whether the reply is streamed to the task's caller.
    """
    system = [each for each in messages if each["role"] in _SYSTEM_ROLES]
    others = [each for each in messages if each["role"] not in _SYSTEM_ROLES]
    parts = {name: digest([each for each in others if each["role"] == role]) for role, name in _PART_NAMES.items()}
    parts[FORMAT_INPUT] = digest(fields.get("response_format"))
    parts[STREAM_INPUT] = digest(is_shown)
    order_of_roles = [each["role"] for each in others]
    options = {name: value for name, value in fields.items() if name not in _NOT_OPTIONS}

    request = ModelRequest(
        conversation=digest([parts, order_of_roles])[:_DIGEST_CHARS],
        system=digest(system)[:_DIGEST_CHARS],
        options=digest(options)[:_DIGEST_CHARS],
        is_shown=is_shown,
    )
    return CallIdentity(
        REPLY_STEP,
        digest([REPLY_STEP, fields]),
        role="model",
        inputs={name: fingerprint(part) for name, part in parts.items()},
        request=request,
        fits_format=partial(_fits, fields.get("response_format")),
    )


def _fits(response_format: Any, recorded: str) -> bool:
    """Return whether the model could have given a recorded reply under the schema of a `response_format`."""
    import jsonschema_rs

    try:
        schema = response_format["json_schema"]["schema"]
        reply = json.loads(recorded)
        if reply["tool_calls"]:
            return True
        # A field that the schema does not name has been renamed, or belongs to another call's reply.
        closed_schema = {"unevaluatedProperties": False, **schema}
        return jsonschema_rs.is_valid(closed_schema, json.loads(reply["text"]), retriever=_refuse_download)
    except LookupError, TypeError, ValueError:  # It has no schema, or the reply is not JSON.
        return False


def _refuse_download(url: str) -> NoReturn:
    raise ValueError(f"the schema refers to {url}")
