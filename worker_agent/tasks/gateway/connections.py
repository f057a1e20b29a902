"""The page to which a service sends a user's browser after its consent screen.

The visitor is anonymous, and may not be the user: a link can be forwarded. So the page only shows a code, which the
user must type into the thread. That code goes from the owner to this page, and is in no task that the user could read.
"""

from __future__ import annotations

import html
import json
import logging

from aiohttp import web
from cachetools import TTLCache

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.connection_pb2 import AuthorizationResponse
from coordinator.apps.connections import model
from coordinator.common.model.errors import CoordinatorError, InvalidRequest, Refused, TaskNotFound
from coordinator.common.runtime.http.listener import admit_caller
from coordinator.fleet.tasks.router import TaskRouter
from worker_agent.tasks.gateway.routes import TaskRoutes
from worker_agent.tasks.gateway.webhooks import REPEAT_LOG_S

EXCHANGE_WAIT_S = 15.0
"""How long the page waits to learn of a failure. After that it shows the code, and the thread reports any failure."""
QUERY_CHARS_MAX = 8_000

_CREDENTIAL = task_pb2.TaskCredential(is_webhook=True)
_HEADERS = {
    "Content-Security-Policy": "default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'",
    "Referrer-Policy": "no-referrer",
}
_PAGE = """<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>{title}</title>
<body style="font: 1.1rem/1.5 system-ui, sans-serif; max-width: 30rem; margin: 3rem auto; padding: 0 1rem">
<h1>{title}</h1>
{body}
</body>
</html>
"""
_CODE = """<p>Go back to your conversation with the assistant, and send this code as a message:</p>
<p style="font: bold 2.2rem monospace; user-select: all">{code}</p>
<p><strong>Did somebody else send you the link? Then close this page, and give the code to nobody.</strong>
It would let them into your account.</p>"""
_INVALID = "This link has expired or has been used. Ask the assistant for a new one."
_UNAVAILABLE = "The assistant cannot be reached right now. Please reload this page in a moment."
_log = logging.getLogger(__name__)


class ConnectionRoutes:
    """Serves the callbacks of all connections."""

    def __init__(self, router: TaskRouter, tasks: TaskRoutes) -> None:
        self._router = router.on_behalf_of(lambda: _CREDENTIAL)
        self._tasks = tasks
        self._logged: TTLCache[type, None] = TTLCache(100, REPEAT_LOG_S)

    def table(self) -> list[web.RouteDef]:
        """Return the routes to register. A HEAD request, as from a link checker, must not use up a state."""
        return [web.get(model.callback_path("{name}"), self._callback, allow_head=False)]

    async def _callback(self, request: web.Request) -> web.Response:
        name = request.match_info["name"]
        try:
            received = await self._receive(name, request)
            admit_caller(request, f"connection {name}")
            failure = await self._exchange(name, received)
        except InvalidRequest, Refused, TaskNotFound:
            return _notice(_INVALID, status=400)
        except CoordinatorError as error:
            self._log_failure(error)
            return _notice(_UNAVAILABLE, status=503)
        if failure:
            return _notice(failure, status=200)
        return _page("One more step", _CODE.format(code=received.confirmation_code), status=200)

    def _log_failure(self, error: CoordinatorError) -> None:
        """Tell the operator what the page must not, such as a missing setting. Anybody can repeat the request."""
        if type(error) not in self._logged:
            self._logged[type(error)] = None
            _log.warning("the callback of a connection failed: %s", error)

    async def _receive(self, name: str, request: web.Request) -> task_pb2.ReceiveAuthorizationResponse:
        query = request.query
        response = AuthorizationResponse(code=query.get("code", ""), error=query.get("error", ""))
        if bool(response.code) == bool(response.error) or len(request.query_string) > QUERY_CHARS_MAX:
            raise InvalidRequest("the callback needs either a code or an error")
        state = query.get("state", "")
        message = task_pb2.ReceiveAuthorizationRequest(name=model.check_name(name), state=state, response=response)
        received: task_pb2.ReceiveAuthorizationResponse = await self._router.call(
            model.turn_of_state(state), "ReceiveAuthorization", message
        )
        return received

    async def _exchange(self, name: str, received: task_pb2.ReceiveAuthorizationResponse) -> str:
        """Have the tokens fetched now, because an authorization code may last only a minute. Return why that failed."""
        submission = task_pb2.TaskSubmission(
            name=model.task_name(name),
            arguments=json.dumps({"action": "exchange", "link_id": received.link_id}),
            user=received.user,
        )
        accepted = await self._router.submit(submission)
        task = await self._tasks.wait(self._router, accepted.id, EXCHANGE_WAIT_S)
        if task is None or task.state != task_pb2.TASK_STATE_SUCCEEDED:
            return ""
        return str(json.loads(task.result).get("failure", ""))


def _notice(text: str, *, status: int) -> web.Response:
    return _page("Not connected", f"<p>{html.escape(text)}</p>", status=status)


def _page(title: str, body: str, *, status: int) -> web.Response:
    text = _PAGE.format(title=title, body=body)
    return web.Response(text=text, status=status, content_type="text/html", headers=_HEADERS)
