"""Refuse the requests that Open WebUI makes for itself, such as for a chat's title, if they would run an agent. Pure.

By default it sends them to the chat's own model, and nothing but their text marks them. After an error it shows the
user nothing, and does not retry: the first message becomes the title, and the latest one becomes the search query.

Its default prompts are recognized by their frame, which has outlasted several changes of their wording.
"""

from __future__ import annotations

from dataclasses import dataclass

from worker_agent.tasks.gateway.chat.request import ChatRequest, InvalidParameter


@dataclass(frozen=True, kw_only=True)
class _Frame:
    """The fixed parts of a prompt."""

    opening: str
    sections: tuple[str, ...]
    ending: str

    def fits(self, text: str) -> bool:
        if not text.startswith(self.opening) or not text.rstrip().endswith(self.ending):
            return False
        return all(section in text for section in self.sections)


_FRAMES = (
    # A title, tags, follow-up questions, search queries or the prompt for an image.
    _Frame(
        opening="### Task:\n",
        sections=("\n### Guidelines:\n", "\n### Output:\n", "\n### Chat History:\n<chat_history>\n"),
        ending="</chat_history>",
    ),
    _Frame(opening="### Task:\nYou are an autocompletion system.", sections=("</text>",), ending="#### Output:"),
    # An emoji during a call.
    _Frame(opening="Your task is to reflect the speaker's likely", sections=("\nMessage: ```",), ending="```"),
)


def check_not_side_request(request: ChatRequest) -> None:
    """Raise InvalidParameter if Open WebUI has written a request, and not its user."""
    *earlier, last = request.messages
    # It never streams these, and adds no history. A model's settings can add a system prompt.
    if request.stream or any(each.role != "system" for each in earlier):
        return
    text = last.content
    if last.role == "user" and isinstance(text, str) and any(frame.fits(text) for frame in _FRAMES):
        raise InvalidParameter(
            f"this is one of Open WebUI's own requests, such as for a title, and it would run the agent "
            f"{request.model!r}; call app.plain_model() in the app, and choose that model as Open WebUI's external "
            "Task Model (TASK_MODEL_EXTERNAL=plain)",
            "model",
            code="side_request",
        )
