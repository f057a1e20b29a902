"""Present the requests and responses of the `requests` library like those of httpx, which the meter reads."""

from __future__ import annotations

import io
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from urllib.parse import parse_qsl, unquote, urlsplit

CHUNK_BYTES = 512
"""The read size for a streamed body, the same as in `requests.Response.iter_lines`.

A stream without chunked encoding is passed on only when this much has arrived.
"""


class Url:
    """The attributes of `httpx.URL` that the meter reads."""

    def __init__(self, text: str) -> None:
        parts = urlsplit(text)
        self._text = text
        self.scheme = parts.scheme
        self.host = parts.hostname or ""
        self.port = parts.port
        self.netloc = parts.netloc.rpartition("@")[2].encode()
        self.path = unquote(parts.path)
        self.params = dict(parse_qsl(parts.query))

    def __str__(self) -> str:
        return self._text


class Request:
    """Wraps a `requests.PreparedRequest` in the interface of `httpx.Request`."""

    stream = None

    def __init__(self, prepared: Any) -> None:
        self.original = prepared
        self.method = prepared.method
        self.url = Url(prepared.url)
        self.headers = {
            name.lower(): value.decode("latin-1") if isinstance(value, bytes) else value
            for name, value in prepared.headers.items()
            if isinstance(name, str)
        }
        self.content = prepared.body if isinstance(prepared.body, bytes | str) else b""

    def with_body(self, body: bytes) -> Request:
        """Return a copy with another body."""
        prepared = self.original.copy()
        prepared.body = body
        prepared.headers["Content-Length"] = str(len(body))
        return Request(prepared)

    def respond(self, status: int, headers: dict[str, str], body: bytes) -> Response:
        """Build a synthetic response to this request, without sending it."""
        from requests.adapters import HTTPAdapter
        from urllib3 import HTTPResponse

        raw = HTTPResponse(io.BytesIO(body), headers, status, preload_content=False)
        return Response(HTTPAdapter().build_response(self.original, raw))

    def connection_error(self, message: str) -> Exception:
        """Return the library's error for a broken connection."""
        import requests

        return requests.ConnectionError(message, request=self.original)


class Response:
    """Wraps a `requests.Response`, whose body is still unread, in the interface of `httpx.Response`."""

    is_closed = False

    def __init__(self, original: Any) -> None:
        self.original = original
        self._raw = original.raw
        self.status_code = original.status_code
        self.headers = original.headers
        self.is_success = 200 <= original.status_code < 300

    def read(self) -> bytes:
        """Read and return the whole body. The wrapped response caches it, so the caller can still read it."""
        with self._naming_request():
            return bytes(self.original.content)

    def chunks(self) -> Iterator[bytes]:
        """Return the decoded body as it arrives."""
        source = type(self.original)()
        source.raw = self._raw
        with self._naming_request():
            yield from source.iter_content(CHUNK_BYTES)  # It translates urllib3's exceptions.

    @contextmanager
    def _naming_request(self) -> Iterator[None]:
        """Set `request` on an OSError from reading the body, so that it is recognized as a model call's failure."""
        try:
            yield
        except OSError as error:
            vars(error)["request"] = self.original.request
            raise

    def redirect(self, body: Any) -> None:
        """Replace the wrapped response's body with an iterable of bytes that has a `close` method."""
        self.original.raw = _Raw(self._raw, body)

    def close(self) -> None:
        """Release the connection."""
        self._raw.close()
        self._raw.release_conn()


class _Raw(io.RawIOBase):
    """A replacement for `requests.Response.raw`, normally a urllib3 response, that reads from an iterable of bytes."""

    def __init__(self, source: Any, body: Any) -> None:
        self._body = body
        self._chunks = iter(body)
        self._rest = b""
        self._original_response = getattr(source, "_original_response", None)  # It has the cookies.

    def stream(self, size_bytes: int | None = None, decode_content: bool = True) -> Iterator[bytes]:
        """Yield what has arrived, for `iter_content`."""
        while data := self.read(size_bytes or io.DEFAULT_BUFFER_SIZE):
            yield data

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        data = self._rest or next(self._chunks, b"")
        size = min(len(data), len(buffer))
        buffer[:size] = data[:size]
        self._rest = data[size:]
        return size

    def close(self) -> None:
        if not self.closed:
            super().close()
            self._body.close()
