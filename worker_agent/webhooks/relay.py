"""What the gateway asks the app about the WebSocket of a phone call."""

from __future__ import annotations

from abc import abstractmethod
from dataclasses import dataclass

from worker_agent.webhooks.model import Verifier, WebhookRequest


@dataclass(frozen=True)
class AdmittedCall:
    """A call whose caller has proved who they are."""

    user: str
    task: str
    """The task that takes the turns."""
    after: int
    """The events of the user's thread after this position are spoken."""
    greeting: str
    """What to say first. May be empty."""


class RelayVerifier(Verifier):
    """Makes a webhook's path take WebSockets of Twilio's ConversationRelay. `verify` gets the handshake."""

    @abstractmethod
    def admit(self, request: WebhookRequest) -> AdmittedCall:
        """Return whose call it is, given the socket's first message as the body. Raises Forbidden."""
