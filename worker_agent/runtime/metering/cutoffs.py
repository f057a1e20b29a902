"""Tell whether a task's reply ends where a model was cut off.

A handler makes many calls, and a private one may well stop at its `max_tokens`. So the journal keeps the end of each
text that was cut off, and only one that also ends the reply counts.
"""

from __future__ import annotations

import json

from worker_agent.runtime.metering.call import ModelResponse
from worker_agent.runtime.replay.calls import Replay
from worker_agent.runtime.replay.entries.identity import digest

TAIL_CHARS = 40
_PREFIX = "cutoff "
_REASONS = {
    **dict.fromkeys(("length", "max_tokens", "model_context_window_exceeded"), "length"),
    **dict.fromkeys(("content_filter", "refusal", "safety", "recitation", "prohibited_content"), "content_filter"),
}
"""Maps each provider's finish reason for a truncated reply to OpenAI's "length" or "content_filter"."""


def note_response(replay: Replay, response: ModelResponse) -> None:
    """If a response was truncated, put the reason and the end of its text in the journal.

    Inside a step, they are stored in the same write as the step.
    """
    reason = _REASONS.get(response.finish_reason)
    if reason:
        text = str((response.message or {}).get("content") or "")
        tail = text.strip()[-TAIL_CHARS:]
        replay.remember(_PREFIX + digest(tail), {"reason": reason, "tail": tail})


async def finish_reason(replay: Replay, result: str) -> str:
    """Return why a task's reply was truncated: "length", "content_filter", or "" if it was not.

    The reply is `result`, the task's result as JSON, if that is a nonempty string. Otherwise it is the emitted text.
    """
    names = [name for name in replay.journal.values if name.startswith(_PREFIX)]
    if not names:
        return ""
    reply = _reply_text(replay, result)
    for name in reversed(names):
        cutoff = await replay.recall(name)
        tail = cutoff["tail"]
        # A model can be cut off before its first word. That explains only an empty reply.
        is_the_end = reply.endswith(tail) if tail else not reply
        if is_the_end:
            return str(cutoff["reason"])
    return ""


def _reply_text(replay: Replay, result: str) -> str:
    has_text = _is_json_string(result) and result != '""'
    values = [result] if has_text else replay.last_outputs
    return "".join(json.loads(value) for value in values if _is_json_string(value)).strip()


def _is_json_string(value: str) -> bool:
    return value.startswith('"')
