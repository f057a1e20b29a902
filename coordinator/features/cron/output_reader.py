"""Read or follow a run's output from its worker, resuming after connection failures."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Coroutine
from typing import Any

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.api.v1 import launch_pb2
from coordinator.common.model.errors import CoordinatorError, RefusalReason, Refused, Unreachable, WorkerUnreachable
from coordinator.common.rpc.outcomes import single_attempt
from coordinator.common.rpc.retry import may_retry
from coordinator.common.rpc.workers import WorkerLinks
from coordinator.common.tls import attribution

POLL_INTERVAL_S = 0.3
"""The polling interval while a followed launch has not started or its worker is unreachable."""
_UNFINISHED = ("waiting", "committed", "running")

FindLaunch = Callable[[], Coroutine[Any, Any, records.Launch]]
FindAddress = Callable[[str], Coroutine[Any, Any, str]]


def worker_of(launch: records.Launch, attempt: int) -> str:
    """Return the ID of the worker assigned to an attempt, or "" if there is none."""
    if attempt == launch.attempt:
        return launch.worker
    return next((past.worker for past in launch.earlier_attempts if past.attempt == attempt), "")


class RunOutputReader:
    """Reads the output of one attempt."""

    def __init__(
        self, links: WorkerLinks, find_launch: FindLaunch, find_address: FindAddress, timeout_s: float
    ) -> None:
        """Create a reader. `find_launch` fetches the current launch, and `find_address` a worker's address."""
        self._links = links
        self._find_launch = find_launch
        self._find_address = find_address
        self._timeout_s = timeout_s

    async def read(self, attempt: int, *, follow: bool) -> AsyncGenerator[records.ReadOutputResponse]:
        """Yield an attempt's output (0 means the latest), with `follow` until it ends. Raises CoordinatorError."""
        launch = await self._wait_assigned(attempt, follow=follow)
        is_latest, attempt = not attempt, attempt or launch.attempt
        loop = asyncio.get_running_loop()
        request = launch_pb2.ReadOutputRequest(
            job_id=launch.job_id, scheduled_at_unix_ms=launch.scheduled_at_unix_ms, attempt=attempt, follow=follow
        )
        failing_since_s: float | None = None
        """When the stream started failing, or None while it is healthy."""
        while True:
            try:
                async for chunk in self._stream_attempt(worker_of(launch, attempt), request):
                    failing_since_s = None
                    request.offset_bytes = chunk.offset_bytes + len(chunk.data)
                    yield chunk
                return
            except CoordinatorError as error:
                # The dispatch may still be in flight, or the worker may be briefly unavailable.
                is_retryable = may_retry(error) or (
                    isinstance(error, Refused) and error.reason is RefusalReason.NOT_FOUND
                )
                failing_since_s = loop.time() if failing_since_s is None else failing_since_s
                if not follow or not is_retryable or loop.time() - failing_since_s > self._timeout_s:
                    raise
                launch = await self._find_launch()
                if is_latest and not request.offset_bytes and (launch.attempt > attempt or not launch.worker):
                    # The attempt was declined or lost before it produced output. Follow the next one.
                    launch = await self._wait_assigned(0, follow=follow)
                    request.attempt = attempt = launch.attempt
                    failing_since_s = None
                elif launch.state not in _UNFINISHED or launch.attempt != attempt or not launch.worker:
                    raise
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _wait_assigned(self, attempt: int, *, follow: bool) -> records.Launch:
        """Return the launch once the attempt is assigned to a worker."""
        while True:
            launch = await self._find_launch()
            if worker_of(launch, attempt or launch.attempt):
                return launch
            if not follow or launch.state not in _UNFINISHED:
                which = f"attempt {attempt}" if attempt else "launch"
                raise Refused(
                    RefusalReason.NOT_FOUND, f"this {which} of {launch.job_id} did not run: {_describe_state(launch)}"
                )
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _stream_attempt(
        self, worker_id: str, request: launch_pb2.ReadOutputRequest
    ) -> AsyncGenerator[records.ReadOutputResponse]:
        address = await self._find_address(worker_id)
        try:
            link = await self._links.connect(address, self._timeout_s)
        except Unreachable as error:
            raise WorkerUnreachable(f"{worker_id} has the output and cannot be reached: {error}") from None
        link.streams += 1
        timeout_s = None if request.follow else self._timeout_s
        stream = link.launches.ReadOutput(request, timeout=timeout_s, **attribution.call_options())
        try:
            with single_attempt(link.address, request):
                async for chunk in stream:
                    yield from_proto(records.ReadOutputResponse, chunk)
        finally:
            link.streams -= 1
            stream.cancel()


def _describe_state(launch: records.Launch) -> str:
    return f"{launch.state}; {launch.reason}" if launch.reason else f"it is {launch.state}"
