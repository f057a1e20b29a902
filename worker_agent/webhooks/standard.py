"""Verify requests that follow the Standard Webhooks specification."""

from __future__ import annotations

from datetime import UTC, datetime

from coordinator.common.model.errors import Forbidden
from coordinator.common.model.extras import requires_extra
from worker_agent.webhooks.model import Verifier, WebhookRequest


class StandardWebhooks(Verifier):
    """Accepts requests that were signed within five minutes. An event is identified by its `webhook-id`."""

    def __init__(self, secret: str) -> None:
        """Take the endpoint's secret, "whsec_" and base64. Raises ValueError, or ConfigError without the extra."""
        with requires_extra("webhooks", "StandardWebhooks"):
            from standardwebhooks.webhooks import EmptyWebhookSecretError, Webhook, WebhookVerificationError
        try:
            self._webhook = Webhook(secret)
        except ValueError, RuntimeError, EmptyWebhookSecretError:
            raise ValueError('the webhook secret is empty or not base64; pass the one that begins "whsec_"') from None
        self._refusal = WebhookVerificationError

    def credential(self) -> object:
        """Return a signature, which is the same however the secret is spelled."""
        return self._webhook.sign("", datetime.fromtimestamp(0, UTC), "")

    async def verify(self, request: WebhookRequest) -> str:
        """Return the `webhook-id`.

        Args:
            request: The request as it arrived.

        Raises:
            Forbidden: The request is not genuine.
        """
        try:
            self._webhook.verify(request.body, dict(request.headers), json_parse=False)
        except self._refusal, ValueError:
            raise Forbidden("webhook-signature is missing, wrong or too old; check the secret and the clocks") from None
        # The signature covers "ID.TIME.BODY", so with a dot in the id, part of a body could pass as one.
        if "." in (event_id := request.headers["webhook-id"]):
            raise Forbidden("webhook-id contains a dot, which the specification forbids")
        return event_id
