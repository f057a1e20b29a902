"""What an agent can do in its tab, and what comes of it."""

from __future__ import annotations

from dataclasses import dataclass

from worker_agent.runtime.browser.profile import Permission


@dataclass(frozen=True)
class Open:
    """Go to a URL."""

    url: str


@dataclass(frozen=True)
class Read:
    """Show a part of the page. The first is 1."""

    part: int = 1


@dataclass(frozen=True)
class Click:
    """Click a control."""

    reference: str
    dialog_answer: str | None = None


@dataclass(frozen=True)
class Type:
    """Fill a field, or choose from a list."""

    reference: str
    text: str
    presses_enter: bool = False


Action = Open | Read | Click | Type


@dataclass
class Outcome:
    """The result of an action's step. It is recorded, so it has no cookies or storage."""

    report: str = ""
    """What has happened, for the model."""
    page: str = ""
    """What the site shows."""
    needed: Permission | None = None
    """The permission for `site` that was missing."""
    site: str = ""
    stopped_url: str = ""
    """Where the page was going. It is empty if the action itself has not begun."""
    is_form_stopped: bool = False
    """Whether the page was sending a form there."""
