"""Keep reading the reply of a stopped model call, because only the provider can count its tokens.

Its count comes last, and nothing before it shows a document's pages or hidden reasoning. So the caller is released at
once, while this process keeps the connection and the instance keeps the reservation.

| The rest of the call | Charge |
| --- | --- |
| Arrives, or the provider fails | The same as if nobody had stopped it |
| Stalls for `llm.timeout_s`, or the app closes the connection | The most that it can cost |
| Outlasts this process | The estimate at its stop |
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context
from enum import Enum, auto

from coordinator.common.model.usage import Usage
from worker_agent.common.protocol.settings import SdkSettings


class TransferEnd(Enum):
    """Who has ended the transfer of a reply."""

    PROVIDER = auto()
    """The reply is complete, or has failed."""
    APP = auto()
    """The app has closed its own HTTP transport or event loop, so the provider's token count is lost."""


class StoppedCalls:
    """The stopped model calls of one process, whose replies are still read to get the provider's token count."""

    def __init__(self, settings: SdkSettings) -> None:
        self._timeout_s = settings.llm.timeout_s
        self._transfers: dict[asyncio.Task[Usage], asyncio.Future[TransferEnd]] = {}
        self._unclaimed: dict[str, asyncio.Task[Usage]] = {}
        """The asyncio tasks that return each call's final usage, by reservation id, until `claim` takes them."""

    def add(
        self, reservation_id: str, transfer: asyncio.Future[TransferEnd], *, usage: Callable[[], Usage], most: Usage
    ) -> None:
        """Start waiting in the background for a stopped call's final usage.

        Cancelling `transfer` must abort the call. `usage` returns the priced usage so far. `most` is charged if the
        transfer stalls or is interrupted before the provider's count arrives.
        """
        reading = asyncio.create_task(self._read(transfer, usage, most), context=Context())
        self._transfers[reading] = transfer
        reading.add_done_callback(self._transfers.pop)
        self._unclaimed[reservation_id] = reading

    def claim(self, reservation_id: str) -> asyncio.Future[Usage]:
        """Return a future of the final usage to charge for a stopped call. Call it once per reservation."""
        return self._unclaimed.pop(reservation_id)

    def drop_if_unclaimed(self, reservation_id: str) -> None:
        """Cut a call off if the executor has not asked for its usage, because its reservation is closed."""
        reading = self._unclaimed.pop(reservation_id, None)
        if reading and not reading.done():
            self._transfers[reading].cancel()

    async def close(self) -> None:
        """Cut all calls off."""
        for reading, transfer in self._transfers.items():
            reading.cancel()
            transfer.cancel()
        await asyncio.gather(*self._transfers, *self._transfers.values(), return_exceptions=True)

    async def _read(self, transfer: asyncio.Future[TransferEnd], usage: Callable[[], Usage], most: Usage) -> Usage:
        earlier = None
        used = usage()
        while not transfer.done() and used != earlier:  # A long reply is no fault as long as more of it arrives.
            await asyncio.wait([transfer], timeout=self._timeout_s)
            earlier = used
            used = usage()
        has_ended = transfer.done() and not transfer.cancelled() and transfer.result() is TransferEnd.PROVIDER
        transfer.cancel()
        return most if used.is_estimate and not has_ended else used
