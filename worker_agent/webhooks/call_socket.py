"""What the gateway asks the app about the WebSocket of a phone call."""

from __future__ import annotations

from abc import abstractmethod

from worker_agent.common.protocol.webhooks import AdmittedCall
from worker_agent.webhooks.model import Verifier, WebhookRequest


class CallSocketVerifier(Verifier):
    """Makes a webhook's path take WebSockets of Twilio's ConversationRelay. `verify` gets the handshake."""

    @abstractmethod
    def admit(self, request: WebhookRequest) -> AdmittedCall:
        """Return whose call it is, given the socket's first message as the body. Raises Forbidden."""
