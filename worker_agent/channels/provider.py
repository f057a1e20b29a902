"""What a channel's tasks need from the channel: the calls to its messaging service."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Protocol

from worker_agent.channels.model import Incoming, Markup, Media, Outgoing
from worker_agent.errors import Outage, PermanentError


class Linkable(Protocol):
    """The part of a channel that its links need. The members are documented in `Channel`."""

    name: str

    async def invite(self, code: str) -> str:
        """Return what a user must do to link an address."""


class Provider(Linkable, Protocol):
    """The part of `Channel` that its tasks call. The members are documented there."""

    text_chars_max: int
    has_buttons: bool
    answer_code_digits: int
    markup: Markup
    typing_renewal_s: float
    joins_messages: bool
    answers_strangers: bool

    async def send(self, message: Outgoing) -> str | None:
        """Return once the provider has accepted a message."""

    def cost_usd(self, message: Incoming | Outgoing) -> float:
        """Return what the provider bills for a message."""

    async def remove_buttons(self, address: str, message_id: str) -> None:
        """Remove the buttons of a message."""

    async def show_typing(self, address: str) -> None:
        """Show the typing indicator."""

    async def download(self, media: Media) -> bytes:
        """Return the content of an attachment."""


@contextmanager
def unknown_errors_as_outages(provider: Linkable) -> Iterator[None]:
    """Turn any error of a call to the provider into an Outage, unless it is a PermanentError."""
    try:
        yield
    except PermanentError, Outage:
        raise
    except Exception as error:  # Keep only the type, because the text may have a URL with a token.
        raise Outage(f"channel {provider.name} has raised {type(error).__name__}") from None
