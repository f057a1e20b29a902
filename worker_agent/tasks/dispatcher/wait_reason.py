"""Why a task waits, in the parts that different readers may see. Pure."""

from __future__ import annotations

from dataclasses import dataclass, replace


@dataclass(frozen=True, slots=True)
class WaitReason:
    """Why a task is not making progress."""

    summary: str
    """What the task's user and an alert may show. It has no cause, no advice, and nothing about other users."""
    text: str
    """The whole explanation, for operators."""
    cause: str = ""
    """The provider's fault, or the difference that has paused the task."""

    @classmethod
    def of(cls, summary: str, *, detail: str = "") -> WaitReason:
        """Return a reason whose `detail`, such as advice, is only for operators."""
        return cls(summary=summary, text=f"{summary}; {detail}" if detail else summary)

    @classmethod
    def caused(cls, summary: str, cause: str) -> WaitReason:
        """Return a reason with a cause, which only operators see."""
        return cls(summary=summary, text=f"{summary}; cause: {cause}", cause=cause)

    def after(self, opening: str) -> WaitReason:
        """Return this reason as the end of a longer sentence, whose opening everybody may see."""
        return replace(self, summary=opening + self.summary, text=opening + self.text)
