"""Frames on a byte stream: a 4-byte length, and a MessagePack array with the messages of one event-loop iteration."""

from __future__ import annotations

import asyncio
from typing import Any, cast

import msgspec

_encode = msgspec.msgpack.Encoder().encode


class FrameProtocol(asyncio.Protocol):
    """Batches what is sent, and passes each frame that arrives to `on_frame`. An invalid one ends the connection."""

    def __init__(self, frame_bytes_max: int) -> None:
        self.loop = asyncio.get_running_loop()
        self.transport: asyncio.Transport | None = None
        self.is_closed = False
        self.batch_bytes = frame_bytes_max // 16
        """A frame of this size is written at once, instead of in the next iteration. 0 turns batching off."""
        self._frame_bytes_max = frame_bytes_max
        self._unsent: list[object] = []
        self._unsent_bytes = 0
        self._received = bytearray()

    def on_frame(self, frame: bytes | bytearray) -> None:
        """Handle the messages of a frame. Raises ValueError if they are invalid."""
        raise NotImplementedError

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def connection_lost(self, error: Exception | None) -> None:
        self.is_closed = True

    def abort(self, error: Exception | None = None) -> None:
        """End the connection at once, and drop what is unsent. Idempotent."""
        if not self.is_closed:
            self.connection_lost(error)
            if self.transport:
                self.transport.abort()

    def data_received(self, chunk: bytes) -> None:
        data: bytes | bytearray = chunk
        if self._received:
            self._received += chunk
            data = self._received
        start, size = 0, len(data)
        try:
            while size - start >= 4 and not self.is_closed:
                if (length := int.from_bytes(data[start : start + 4])) > self._frame_bytes_max:
                    raise ValueError(f"a frame has {length} bytes")
                if (end := start + 4 + length) > size:
                    break
                self.on_frame(data[start + 4 : end])
                start = end
        except (ValueError, msgspec.DecodeError) as error:
            self.abort(error)
        if data is not chunk:
            del self._received[:start]
        elif start < size:
            self._received += memoryview(chunk)[start:]

    def send(self, message: Any, size_bytes: int) -> None:
        """Add a message to the next frame. It may have up to half the size of a frame."""
        self._unsent.append(message)
        self._unsent_bytes += size_bytes
        if self._unsent_bytes >= self.batch_bytes:
            self.flush()
        elif len(self._unsent) == 1:
            self.loop.call_soon(self.flush)

    def flush(self) -> None:
        """Write the next frame now."""
        if self._unsent:
            frame, self._unsent, self._unsent_bytes = _encode(self._unsent), [], 0
            self.write(len(frame).to_bytes(4) + frame)

    def write(self, data: bytes) -> None:
        """Write bytes, unless the connection has ended."""
        if self.transport and not self.transport.is_closing():
            self.transport.write(data)
