"""Serve the webhook commands in a handler process."""

from __future__ import annotations

import base64
import json
from typing import assert_never

from coordinator.common.model.errors import CoordinatorError, Forbidden, InvalidRequest, Unreachable
from worker_agent.common.protocol.commands import AdmitCall, AnswerWebhook, RouteWebhook, VerifyWebhook, WebhookCommand
from worker_agent.common.protocol.requests import Response
from worker_agent.handler.loader import locate_error_type
from worker_agent.sdk.app import App
from worker_agent.webhooks import Outcome, Reply, WebhookRequest
from worker_agent.webhooks.call_socket import CallSocketVerifier


async def serve_webhook(app: App, command: WebhookCommand) -> Response:
    """Run one stage. Raises CoordinatorError, without the app's own message, which could contain a secret."""
    sent = command.request
    if (webhook := app.webhooks.get(sent.path)) is None:
        raise Unreachable(f"the app no longer has webhook {sent.path}")
    request = WebhookRequest(sent.path, sent.query_string, sent.headers, base64.b64decode(sent.body_base64), sent.id)
    try:
        match command:
            case VerifyWebhook():
                return command.respond(await webhook.verify(request))
            case RouteWebhook():
                routed = await webhook.route(request, app.submittable())
                return command.respond((None, routed) if isinstance(routed, Reply) else (routed, None))
            case AnswerWebhook(_, task_id, state, result):
                return command.respond(await webhook.answer(request, Outcome(task_id, state, json.loads(result))))
            case AdmitCall():
                if not isinstance(webhook.verifier, CallSocketVerifier):
                    raise Forbidden(f"webhook {sent.path} takes no calls")
                return command.respond(webhook.verifier.admit(request))
            case _:
                assert_never(command)
    except Forbidden, InvalidRequest, Unreachable:
        raise
    except Exception as error:
        raise CoordinatorError(locate_error_type(error)) from None
