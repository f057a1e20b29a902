"""One channel to each master, replaced when our certificate changes or when it cannot reconnect.

After a failed DNS lookup, gRPC backs off for up to two minutes, and no option changes that. A new channel looks the
name up at once. So each sweep opens a spare beside a failing channel, and the spare takes over if it connects first.
Until then callers keep the failing channel, on which calls fail at once instead of waiting for a connection.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

import grpc
from grpc import aio

from coordinator.common.rpc.channels import FAILED_IDLE_S, channel_options, release_closed_channels
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.common.tls.credentials import Credentials, open_channel


@dataclass(slots=True)
class _Entry[Link]:
    channel: aio.Channel
    link: Link
    is_used: bool = True
    """Whether a caller has asked for it since the last sweep."""


class ChannelPool[Link]:
    """Channels by address, opened when first used. Bound to one event loop.

    Args:
        credentials: The certificate to present, or None for plain connections.
        make_link: Wraps the address and a new channel in the object that `get` returns.
        closes_unused: Whether to close a failing channel that nobody uses, instead of redialling forever.
    """

    def __init__(
        self, credentials: Credentials | None, make_link: Callable[[str, aio.Channel], Link], *, closes_unused: bool
    ) -> None:
        self._credentials = credentials
        self._make_link = make_link
        self._closes_unused = closes_unused
        self._generation = 0
        self._entries: dict[str, _Entry[Link]] = {}
        self._spares: dict[str, aio.Channel] = {}
        self._retired: list[aio.Channel] = []
        """Replaced channels. They stay open for the calls in progress, until a sweep finds them failing."""
        self._timer: asyncio.TimerHandle | None = None
        self._closing = BackgroundTasks()

    @property
    def is_connected(self) -> bool:
        """Whether any current channel is connected."""
        return any(_is_ready(entry.channel) for entry in self._entries.values())

    def get(self, address: str) -> Link:
        """Return the link to an address, without waiting for a connection."""
        if self._credentials and (generation := self._credentials.generation()) != self._generation:
            self._generation = generation
            self._retired += (entry.channel for entry in self._entries.values())
            self._entries.clear()
            self._close_spares()
        entry = self._entries.get(address)
        if entry is None:
            entry = self._add(address, self._open(address))
        elif address in self._spares and _is_ready(self._spares[address]) and _has_failed(entry.channel):
            self._retired.append(entry.channel)
            entry = self._add(address, self._spares.pop(address))
        entry.is_used = True
        return entry.link

    async def close(self) -> None:
        """Close all channels."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._close_spares()
        channels = [*(entry.channel for entry in self._entries.values()), *self._retired]
        self._entries.clear()
        self._retired.clear()
        await asyncio.gather(*(channel.close() for channel in channels), *self._closing)

    def _open(self, address: str) -> aio.Channel:
        return open_channel(address, channel_options(), self._credentials)

    def _add(self, address: str, channel: aio.Channel) -> _Entry[Link]:
        self._entries[address] = _Entry(channel, self._make_link(address, channel))
        self._schedule_sweep()
        return self._entries[address]

    def _schedule_sweep(self) -> None:
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(FAILED_IDLE_S, self._sweep)

    def _sweep(self) -> None:
        self._timer = None
        self._close_spares()
        for address, entry in list(self._entries.items()):
            if _has_failed(entry.channel):
                if self._closes_unused and not entry.is_used:
                    self._retired.append(self._entries.pop(address).channel)
                else:
                    self._spares[address] = self._open(address)
                    self._spares[address].get_state(try_to_connect=True)
            entry.is_used = False
        for channel in [each for each in self._retired if _has_failed(each)]:
            self._retired.remove(channel)
            closing = self._closing.spawn(channel.close())
            closing.add_done_callback(lambda _: release_closed_channels())
        if self._entries:
            self._schedule_sweep()

    def _close_spares(self) -> None:
        for channel in self._spares.values():
            self._closing.spawn(channel.close())
        self._spares.clear()


def _is_ready(channel: aio.Channel) -> bool:
    return channel.get_state() is grpc.ChannelConnectivity.READY


def _has_failed(channel: aio.Channel) -> bool:
    return channel.get_state() is grpc.ChannelConnectivity.TRANSIENT_FAILURE
