"""Stream large bodies between HTTP and the blob service. The gateway never holds or parses one as a whole."""

from __future__ import annotations

import codecs
from collections.abc import AsyncGenerator, Iterable, Mapping
from contextlib import aclosing, suppress

from aiohttp import web

from coordinator.common.model.errors import CoordinatorError, InvalidArguments, InvalidRequest, PayloadTooLarge
from coordinator.common.runtime.http.listener import stream_body
from coordinator.features.blobs import transfer
from coordinator.features.blobs.reference import PAYLOAD_INLINE_BYTES_MAX, VALUE_BYTES_MAX, Reference, split_reference
from coordinator.features.blobs.transfer import BlobStore
from worker_agent.tasks.gateway import schema

Piece = bytes | Reference
"""Part of a response body: literal bytes, or a reference to a blob whose content is streamed in its place."""


async def read_body(request: web.Request) -> AsyncGenerator[bytes, None]:
    """Yield a request's body. Raises InvalidRequest, or ConnectionError if it is cut off."""
    if request.headers.get("Content-Encoding", "identity") != "identity":
        raise InvalidRequest("the request body has a Content-Encoding; send it uncompressed")
    try:
        async for data in stream_body(request):
            yield data
    except web.RequestPayloadError:
        raise InvalidRequest("the request body is malformed or incomplete; send it again") from None


async def read_arguments(request: web.Request, store: BlobStore) -> str:
    """Return a body as text, or upload a large one and return its reference. The owner validates either."""
    body: bytes | Reference
    has_arrived = request.content.is_eof() and "Content-Encoding" not in request.headers
    if has_arrived and request.content.total_bytes <= PAYLOAD_INLINE_BYTES_MAX:
        body = request.content.read_nowait()
    else:
        body = await _read_or_upload(request, store)
    if isinstance(body, Reference):
        return str(body)
    with suppress(UnicodeError):
        text = body.removeprefix(codecs.BOM_UTF8).decode()
        if not split_reference(text):  # A caller may not pass off a reference to a blob as its arguments.
            return text
    raise InvalidArguments("cannot read the request body; send an uncompressed JSON object in UTF-8")


async def _read_or_upload(request: web.Request, store: BlobStore) -> bytes | Reference:
    too_large = PayloadTooLarge(f"the request body exceeds {VALUE_BYTES_MAX} bytes; send less")

    async def limited() -> AsyncGenerator[bytes, None]:
        size_bytes = 0
        async for data in read_body(request):
            size_bytes += len(data)
            if size_bytes > VALUE_BYTES_MAX:
                raise too_large
            yield data

    async def whole() -> AsyncGenerator[bytes, None]:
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


async def write_pieces(response: web.StreamResponse, store: BlobStore, pieces: Iterable[Piece]) -> None:
    """Send pieces, with the content of each reference in its place. Raises the errors of `download`."""
    for piece in pieces:
        if isinstance(piece, bytes):
            await response.write(piece)
            continue
        async with aclosing(transfer.download(store, piece)) as parts:
            async for part in parts:
                await response.write(part)


async def respond(
    request: web.Request, store: BlobStore, pieces: list[Piece], headers: Mapping[str, str]
) -> web.StreamResponse:
    """Send a response that has references in it. If a download fails, the body ends before its Content-Length."""
    response = web.StreamResponse(headers=headers)
    response.content_length = sum(len(each) if isinstance(each, bytes) else each.size_bytes for each in pieces)
    await response.prepare(request)
    try:
        await write_pieces(response, store, pieces if request.method != "HEAD" else ())
    except CoordinatorError:
        abort(request)
    return response


def abort(request: web.Request) -> None:
    """Close the connection of a response that cannot be completed."""
    if request.transport:
        request.transport.abort()
