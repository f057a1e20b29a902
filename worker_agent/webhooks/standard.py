"""Verify requests that follow the Standard Webhooks specification."""

from __future__ import annotations

from coordinator.common.model.errors import Forbidden
from coordinator.common.model.extras import requires_extra
from worker_agent.common.protocol.webhooks import Reply
from worker_agent.webhooks.model import Verifier, WebhookRequest


class StandardWebhooks(Verifier):
    """Accepts requests that were signed within five minutes. An event is identified by its `webhook-id`."""

    def __init__(self, secret: str, *, endpoint_id: str = "") -> None:
        """Create a verifier.

        Args:
            secret: The endpoint's secret, which begins "whsec_", or the sender's public key, which begins "whpk_".
            endpoint_id: With a public key, the id that the sender has given to this endpoint.

        Raises:
            ValueError: An argument is invalid.
            ConfigError: The webhooks extra is not installed.
        """
        with requires_extra("webhooks", "StandardWebhooks"):
            from standardwebhooks import webhooks as library
        is_public_key = isinstance(secret, str) and secret.startswith("whpk_")
        if is_public_key != bool(endpoint_id):
            raise ValueError('a public key ("whpk_") needs an endpoint_id, and a secret ("whsec_") takes none')
        self._webhook: library.Webhook | library.WebhookAsymmetric
        if is_public_key:
            try:
                self._webhook = library.WebhookAsymmetric(endpoint_id, [secret])
            except RuntimeError as error:
                raise ValueError(f"invalid webhook key or endpoint_id ({error}); copy both from the sender") from None
        else:
            try:
                self._webhook = library.Webhook(secret)
            except ValueError, RuntimeError, library.EmptyWebhookSecretError:
                problem = "the webhook secret is empty or not base64"
                raise ValueError(f'{problem}; pass the one that begins "whsec_"') from None
        self._refusal = library.WebhookVerificationError

    def credential(self) -> object:
        """Return a signature, which is the same however the secret is spelled."""
        return self._webhook.endpoint_verification_response("")

    def answer_challenge(self, request: WebhookRequest) -> Reply | None:
        """Answer a `webhook-challenge`. That uses a derived key, so the response can sign no event.

        Args:
            request: The request as it arrived.
        """
        challenge = request.headers.get("webhook-challenge")
        if challenge is None:
            return None
        response = self._webhook.endpoint_verification_response(challenge)
        return Reply(status=204, headers={"webhook-challenge-response": response})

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
