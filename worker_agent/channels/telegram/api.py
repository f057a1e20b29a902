"""Call Telegram's Bot API.

The channel needs few methods, so it uses no bot framework. aiogram would add 4 s and 125 MB to the start of every
handler process, and the other well-kept ones are under the GPL or the LGPL.
"""

from __future__ import annotations

import io
import json
from functools import cached_property
from typing import Any

import aiohttp

from coordinator.apps.threads.calls import File
from worker_agent.common.protocol.settings import SdkSettings
from worker_agent.errors import Outage, PermanentError
from worker_agent.sdk.context import current_context
from worker_agent.sdk.internals import Internals

TIMEOUT_S = 30
FILE_TIMEOUT_S = 120
"""The timeout of a file upload or download. 20 MiB take 84 s at 2 Mbit/s."""


class BadRequest(PermanentError):
    """Telegram has refused a request's content. It may accept the same in another form."""


class TopicNotFound(PermanentError):
    """The user has deleted the topic, or the bot no longer has topics."""


class Conflict(Outage):
    """The bot has a webhook, or another program is polling for its updates."""


class _Connections:
    """One process's connections. Keeping them saves a TLS handshake for each message."""

    def __init__(self, settings: SdkSettings) -> None:
        pass

    @cached_property
    def session(self) -> aiohttp.ClientSession:
        return aiohttp.ClientSession(trust_env=True)

    async def close(self) -> None:
        await self.session.close()


class BotClient:
    """One bot. Call its methods in a task. They raise `PermanentError` or `Outage`, without the token."""

    def __init__(self, token: str, api_url: str) -> None:
        self._methods_url = f"{api_url}/bot{token}"
        self._files_url = f"{api_url}/file/bot{token}"

    async def call(self, method: str, **parameters: Any) -> Any:
        """Call a method with JSON values, and return its result."""
        status, body = await _request("POST", f"{self._methods_url}/{method}", TIMEOUT_S, json=parameters)
        return _result_of(status, body)

    async def upload(self, kind: str, chat: dict[str, str], file: File) -> None:
        """Send a file as a "photo", a "voice" or a "document". `chat` has the parameters that say where."""
        form = aiohttp.FormData(chat, quote_fields=False)
        filename = " ".join(file.filename.split()) or "file"  # A header has only one line.
        assert isinstance(file.content, bytes)  # `deliver` has downloaded it.
        form.add_field(kind, io.BytesIO(file.content), filename=filename, content_type=file.media_type)
        status, body = await _request("POST", f"{self._methods_url}/send{kind.title()}", FILE_TIMEOUT_S, data=form)
        _result_of(status, body)

    async def download(self, file_id: str) -> bytes:
        """Return the content of a file. Telegram refuses one of over 20 MB."""
        file = await self.call("getFile", file_id=file_id)
        status, body = await _request("GET", f"{self._files_url}/{file['file_path']}", FILE_TIMEOUT_S)
        if status == 404:
            raise PermanentError("Telegram no longer has the file")
        if status != 200:
            raise Outage(f"Telegram has answered {status}")
        return body


async def _request(method: str, url: str, timeout_s: float, **content: Any) -> tuple[int, bytes]:
    session = Internals(current_context()).resources.get(_Connections).session
    try:
        async with session.request(method, url, timeout=aiohttp.ClientTimeout(timeout_s), **content) as response:
            return response.status, await response.read()
    except (aiohttp.ClientError, TimeoutError) as error:  # Its text may have the URL, and so the token.
        raise Outage(f"Telegram did not answer ({type(error).__name__})") from None


def _result_of(status: int, body: bytes) -> Any:
    try:
        # One update with an invalid byte or a control character must not spoil all that came with it.
        answer = json.loads(body.decode(errors="replace"), strict=False)
    except ValueError:  # A proxy has answered with a page.
        answer = {}
    if answer.get("ok"):
        return answer["result"]
    problem = f"Telegram has answered {status}: {answer.get('description', 'no description')}"
    if status == 400 and "message thread not found" in problem.lower():
        raise TopicNotFound(problem)
    if status == 400:
        raise BadRequest(problem)
    if status == 409:
        raise Conflict(problem)
    if status in (403, 413):
        raise PermanentError(problem)
    raise Outage(problem, answer.get("parameters", {}).get("retry_after", 0))
