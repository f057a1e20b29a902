"""Tell the user that a model has given no reply, for `ctx.llm` and for every adapter. Pure.

Some models return nothing, or only blank lines, especially after a tool's result. The turn would then succeed without a
message, and the user of a channel would go on waiting.
"""

from __future__ import annotations

from collections.abc import Iterable

from worker_agent.errors import UserFacingError

NO_REPLY = "Sorry, I could not come up with a reply. Please try again."
ONLY_TOOLS = "I have used my tools ({names}), but could not come up with a reply. You can ask me how it went."
"""The reply to the user if the model has called tools but written no text.

It does not say "done", because a tool's result may be a refusal.
"""


def reply_for_silence(tool_names: Iterable[str]) -> str:
    """Return what to say in place of an empty reply, given the tools that the model has called for the message.

    Raises:
        UserFacingError: It has called none, so the user can safely send the message again.
    """
    names = dict.fromkeys(each.replace("_", " ") for each in tool_names)
    if not names:
        raise UserFacingError(NO_REPLY)
    return ONLY_TOOLS.format(names=", ".join(names))
