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
    """Read one part of the page's text, which is split by length. Parts are numbered from 1."""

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
    """The page as text for the model: its URL, its title and one part of its content. May be empty."""
    needed: Permission | None = None
    """The permission for `site` that was missing."""
    site: str = ""
    stopped_url: str = ""
    """The URL of the navigation that was blocked for lack of a permission. Empty if the action itself has not begun."""
    is_form_stopped: bool = False
    """Whether the blocked navigation was a form submission, with a method other than GET."""
