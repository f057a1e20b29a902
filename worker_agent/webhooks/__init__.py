"""Turn signed HTTP requests from other services into tasks. See tools/docs/calling/http.md."""

from worker_agent.common.protocol.webhooks import Reply
from worker_agent.webhooks.google import GooglePubSub
from worker_agent.webhooks.model import Outcome, Submit, Verifier, WebhookRequest
from worker_agent.webhooks.standard import StandardWebhooks
from worker_agent.webhooks.twilio import Twilio

__all__ = ["GooglePubSub", "Outcome", "Reply", "StandardWebhooks", "Submit", "Twilio", "Verifier", "WebhookRequest"]
