"""Store the requests and responses that the errors of httpx, requests and aiohttp hold. Pure.

The invariant: a request's headers and body are never stored, nor are cookies. A URL can hold a secret too, so only its
origin is kept, unless the error's message quotes all of it anyway.

No library is imported. A handler that catches one's errors has loaded it.
"""

from __future__ import annotations

import base64
import io
import sys
from typing import Any
from urllib.parse import urlsplit

BODY_BYTES_MAX = 16_384
HEADERS_CHARS_MAX = 4_000
_SECRET_HEADERS = ("set-cookie", "cookie", "authorization", "proxy-authorization", "x-api-key", "api-key")

Json = dict[str, Any]


def pack(value: Any, message: str) -> Json | None:
    """Return the stored form of an HTTP library's object, or None for any other. `message` is that of its error."""
    for kind in type(value).__mro__:
        library = kind.__module__.partition(".")[0]
        parts = _parts(value, library=library, class_name=kind.__name__, message=message)
        if parts is not None:
            return {"library": library, "class": kind.__name__, **parts}
    return None


def _parts(value: Any, *, library: str, class_name: str, message: str) -> Json | None:
    match library, class_name:
        case ("httpx" | "httpx2", "Request") | ("requests", "PreparedRequest") | ("aiohttp", "RequestInfo"):
            return {"method": value.method, "url": _safe_url(value.url, message)}
        case "httpx" | "httpx2" | "requests", "Response":
            # The public properties would raise, or read from the network, if the body has not arrived.
            attributes = vars(value)
            body = attributes.get("_content") or b""
            return {
                "status": value.status_code,
                "reason": attributes.get("reason"),
                "headers": _safe_headers(value.headers),
                "body": base64.b64encode(body[:BODY_BYTES_MAX]).decode(),
                "request": pack(attributes.get("_request") or attributes.get("request"), message),
            }
        case ("httpx" | "httpx2", "Headers") | ("requests", "CaseInsensitiveDict"):
            return {"headers": _safe_headers(value)}
        case ("multidict", "CIMultiDictProxy" | "CIMultiDict") | ("http", "HTTPMessage"):
            return {"headers": _safe_headers(value)}
        case "aiohttp", "ConnectionKey":  # Its other fields hold a proxy's password.
            return {"fields": {"host": value.host, "port": value.port, "is_ssl": value.is_ssl}}
    return None


def _safe_url(url: object, message: str) -> str:
    if str(url) in message:
        return str(url)
    parts = urlsplit(str(url))
    host = parts.netloc.rpartition("@")[2]
    return f"{parts.scheme}://{host}"


def _safe_headers(headers: Any) -> dict[str, str]:
    kept = {}
    room = HEADERS_CHARS_MAX
    for name, value in headers.items():
        line = name + value
        is_dropped = name.lower() in (*_SECRET_HEADERS, "content-encoding")  # The stored body is decoded.
        if not is_dropped and line.isascii() and len(line) <= room:
            kept[str(name)] = value
            room -= len(line)
    return kept


def unpack(stored: Json) -> Any:
    """Undo `pack`. Raises LookupError if the library is not loaded."""
    library = sys.modules[stored["library"]]
    match stored["library"], stored["class"]:
        case "httpx" | "httpx2", "Request":
            return library.Request(stored["method"], stored["url"])
        case "httpx" | "httpx2", "Response":
            request = stored["request"] and unpack(stored["request"])
            body = base64.b64decode(stored["body"])
            return library.Response(stored["status"], headers=stored["headers"], content=body, request=request)
        case "httpx" | "httpx2", "Headers":
            return library.Headers(stored["headers"])
        case "requests", "PreparedRequest":
            return library.Request(stored["method"], stored["url"]).prepare()
        case "requests", "Response":
            return _requests_response(library, stored)
        case "requests", "CaseInsensitiveDict":
            return library.structures.CaseInsensitiveDict(stored["headers"])
        case "aiohttp", "RequestInfo":
            url = sys.modules["yarl"].URL(stored["url"])
            return library.RequestInfo(url, stored["method"], sys.modules["multidict"].CIMultiDict(), url)
        case "aiohttp", "ConnectionKey":
            key_class = library.client_reqrep.ConnectionKey
            return key_class._make(map(stored["fields"].get, key_class._fields))
        case "multidict", _:
            return library.CIMultiDictProxy(library.CIMultiDict(stored["headers"]))
        case "http", _:
            headers = sys.modules["http.client"].HTTPMessage()
            for name, value in stored["headers"].items():
                headers[name] = value
            return headers
    raise LookupError(f"cannot restore a {stored['class']} of {stored['library']}")


def _requests_response(requests: Any, stored: Json) -> Any:
    response = requests.Response()
    response.status_code = stored["status"]
    response.reason = stored["reason"]
    response.headers.update(stored["headers"])
    response.encoding = requests.utils.get_encoding_from_headers(response.headers)
    response.raw = io.BytesIO(base64.b64decode(stored["body"]))
    _ = response.content  # Read it now, so that an enclosing step can store it again.
    if stored["request"]:
        response.request = unpack(stored["request"])
        response.url = response.request.url
    return response
