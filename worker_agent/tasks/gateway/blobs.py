"""Read bodies, and stream large ones between HTTP and the blob service without holding them as a whole."""

from __future__ import annotations

import codecs
from collections.abc import AsyncGenerator, Iterable, Mapping
from contextlib import aclosing, suppress

from aiohttp import web

from coordinator.common.model.errors import CoordinatorError, InvalidArguments, InvalidRequest, PayloadTooLarge
from coordinator.common.runtime.http.listener import hold_body, stream_body
from coordinator.features.blobs import transfer
from coordinator.features.blobs.reference import PAYLOAD_INLINE_BYTES_MAX, VALUE_BYTES_MAX, Reference, split_reference
from coordinator.features.blobs.transfer import BlobStore
from worker_agent.tasks.gateway import schema
from worker_agent.tasks.gateway.bodies import check_parsable, count_values
from worker_agent.tasks.gateway.usage import FREE_BYTES_MAX, usage_of

Piece = bytes | Reference
"""Part of a response body: literal bytes, or a reference to a blob whose content is streamed in its place."""


async def read_body(request: web.Request) -> AsyncGenerator[bytes]:
    """Yield a request's body. Raises InvalidRequest, or ConnectionError if it is cut off."""
    if request.headers.get("Content-Encoding", "identity") != "identity":
        raise InvalidRequest("the request body has a Content-Encoding; send it uncompressed")
    usage = usage_of(request)
    if not request.content.is_eof():
        usage.release_memory()
    try:
        async for data in stream_body(request):
            if len(data) > FREE_BYTES_MAX:
                await usage.charge(len(data))
            yield data
    except web.RequestPayloadError:
        raise InvalidRequest("the request body is malformed or incomplete; send it again") from None


async def read_limited(request: web.Request, bytes_max: int) -> bytes:
    """Return a request's body once it may be parsed. Raises PayloadTooLarge, InvalidRequest or Overloaded."""
    body = bytearray()
    async with aclosing(read_body(request)) as parts:
        async for part in parts:
            body += part
            # An announced length counts in full, so that a body that has been let in is not refused halfway.
            size_bytes = max(len(body), request.content_length or 0)
            if size_bytes > bytes_max:
                raise PayloadTooLarge(f"the request body exceeds {bytes_max} bytes; send less")
            hold_body(request, size_bytes)
    usage = usage_of(request)
    await usage.reserve_memory(len(body))
    if len(body) > FREE_BYTES_MAX:
        value_count = count_values(body)
        await usage.charge_parsing(len(body), value_count)
        check_parsable(body, value_count)
    return bytes(body)


async def read_arguments(request: web.Request, store: BlobStore) -> str:
    """Return a body as text, or upload a large one and return its reference. The owner validates either."""
    body: bytes | Reference
    has_arrived = request.content.is_eof() and "Content-Encoding" not in request.headers
    if has_arrived and request.content.total_bytes <= PAYLOAD_INLINE_BYTES_MAX:
        body = request.content.read_nowait()
    else:
        body = await _read_or_upload(request, store)
    usage = usage_of(request)
    if isinstance(body, Reference):
        await usage.reserve_memory()
        return str(body)
    await usage.reserve_memory(len(body))
    if len(body) > FREE_BYTES_MAX:
        await usage.charge(len(body), count_values(body))
    with suppress(UnicodeError):
        text = body.removeprefix(codecs.BOM_UTF8).decode()
        if not split_reference(text):  # A caller may not pass off a reference to a blob as its arguments.
            return text
    raise InvalidArguments("cannot read the request body; send an uncompressed JSON object in UTF-8")


async def _read_or_upload(request: web.Request, store: BlobStore) -> bytes | Reference:
    too_large = PayloadTooLarge(f"the request body exceeds {VALUE_BYTES_MAX} bytes; send less")

    async def limited() -> AsyncGenerator[bytes]:
        size_bytes = 0
        async for data in read_body(request):
            size_bytes += len(data)
            if size_bytes > VALUE_BYTES_MAX:
                raise too_large
            yield data

    async def whole() -> AsyncGenerator[bytes]:
        yield bytes(start).removeprefix(codecs.BOM_UTF8)
        start.clear()
        async for data in body:
            yield data

    if (request.content_length or 0) > VALUE_BYTES_MAX:
        raise too_large
    start = bytearray()
    async with aclosing(limited()) as body:
        async for data in body:
            start += data
            if len(start) > PAYLOAD_INLINE_BYTES_MAX:
                return await transfer.upload(store, whole())
    return bytes(start)


def split_pieces(text: str) -> list[Piece]:
    """Split JSON from `schema.encode` into literal bytes and the blob references that its placeholders enclose."""
    return [
        each.encode() if index % 2 == 0 else schema.parse_placeholder(each)
        for index, each in enumerate(text.split(schema.PLACEHOLDER))
    ]


async def write_pieces(
    request: web.Request, response: web.StreamResponse, store: BlobStore, pieces: Iterable[Piece]
) -> None:
    """Send pieces, with the content of each reference in its place. Raises the errors of `download`."""
    usage = usage_of(request)
    for piece in pieces:
        if isinstance(piece, bytes):
            await usage.send(response, piece)
            continue
        async with aclosing(transfer.download(store, piece)) as parts:
            async for part in parts:
                await usage.send(response, part, is_json=False)


async def respond(
    request: web.Request, store: BlobStore, pieces: list[Piece], headers: Mapping[str, str]
) -> web.StreamResponse:
    """Send a response that has references in it. If a download fails, the body ends before its Content-Length."""
    response = web.StreamResponse(headers=headers)
    response.content_length = sum(len(each) if isinstance(each, bytes) else each.size_bytes for each in pieces)
    await response.prepare(request)
    try:
        await write_pieces(request, response, store, pieces if request.method != "HEAD" else ())
    except CoordinatorError:
        abort(request)
    return response


def abort(request: web.Request) -> None:
    """Close the connection of a response that cannot be completed."""
    if request.transport:
        request.transport.abort()
