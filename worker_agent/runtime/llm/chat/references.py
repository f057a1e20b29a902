"""Keep URLs and file ids in messages away from the provider.

All users share the operator's key. A file id would let one of them read what another has uploaded, and a URL makes the
provider, which may be a server in the operator's own network, fetch whatever it names.
"""

from __future__ import annotations

import logging
from typing import Any

from worker_agent.errors import UserFacingError
from worker_agent.runtime.llm.messages import is_json_result
from worker_agent.runtime.llm.proxy.openai_rules import find_reference

LEFT_OUT = "[A linked file is left out here.]"
_log = logging.getLogger("task")


def without_references(messages: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return a conversation in which a note replaces each reference that the model has already replied to.

    Refusing those too would fail every later turn of their conversation.

    Raises:
        UserFacingError: The messages that are still to be answered have a reference.
    """
    has_reference = [any(find_reference(part) for part in _parts(message)) for message in messages]
    if not any(has_reference):
        return messages
    # A user's latest message is the one to answer, even if an earlier one got no reply because it was refused here.
    latest = max((index for index, message in enumerate(messages) if message["role"] == "user"), default=0)
    if any(has_reference[latest:]):
        _log.warning(
            "ctx.llm refused a message with a URL or a file id; send the content as a data: URL, "
            "or pass allow_references=True if no user chooses the reference"
        )
        raise UserFacingError("I cannot open a linked file. Please attach the file itself.", code="linked_file")
    return [*map(with_notes, messages)]


def _parts(message: dict[str, Any]) -> list[dict[str, Any]]:
    content = message.get("content")
    if not isinstance(content, list) or is_json_result(message):  # JSON is sent as text, so nobody fetches its URLs.
        return []
    return [part for part in content if isinstance(part, dict)]


def with_notes(message: dict[str, Any]) -> dict[str, Any]:
    """Return a message in which a note replaces each part that has a file id or a URL other than `data:`."""
    if not any(map(find_reference, _parts(message))):
        return message
    note = {"type": "text", "text": LEFT_OUT}
    return message | {"content": [note if find_reference(part) else part for part in _parts(message)]}
