"""Build the argument that tells a task about the user's page. See worker_agent/sdk/front_end.py. Pure."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

from coordinator.common.model.errors import PayloadTooLarge
from coordinator.fleet.tasks.waits import SIGNAL_BYTES_MAX

Json = dict[str, Any]

PARAMETER = "front_end"
PAGE_BYTES_MAX = 1 << 20
_SHORTENED = "\n[The rest of this result is left out, because it is too long.]"


def page_argument(*, context: Sequence[object], state: object, tools: Sequence[Json]) -> Json:
    """Return the fields of a FrontEnd. Raises PayloadTooLarge."""
    page = {"context": list(context), "state": state, "tools": list(tools)}
    size_bytes = len(json.dumps(page))
    if size_bytes > PAGE_BYTES_MAX:
        raise PayloadTooLarge(f"the page's context and tools have {size_bytes} bytes; send at most {PAGE_BYTES_MAX}")
    return page


def instructions(text: str) -> Json:
    """Return a page's system message as one more piece of its context."""
    return {"description": "The page's instructions", "value": text}


def tool_definition(name: str, description: object, parameters: object) -> Json:
    """Return a page's tool in the form that `ctx.llm.chat` takes."""
    schema = parameters or {"type": "object", "properties": {}}
    return {"type": "function", "function": {"name": name, "description": description or "", "parameters": schema}}


def tool_result(output: object, error: str | None = None) -> str:
    """Return the text that answers a call. It is shortened to fit a signal, because the page cannot send another."""
    if error:
        text = f"The tool has failed: {error}"
    elif isinstance(output, str):
        text = output
    else:
        text = json.dumps(output, ensure_ascii=False)
    if len(json.dumps(text)) <= SIGNAL_BYTES_MAX:
        return text
    text = text[:SIGNAL_BYTES_MAX]
    while len(json.dumps(text + _SHORTENED)) > SIGNAL_BYTES_MAX:  # An escaped character takes up to 12 bytes.
        text = text[: len(text) * 9 // 10]
    return text + _SHORTENED
