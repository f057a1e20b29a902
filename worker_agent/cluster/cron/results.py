"""Record launch results and declines, then report them to the leader.

A result is normally durable before it is reported, so a crash cannot undo it. If the disk is full, failing or hung,
that rule would leave launches unfinished indefinitely. The result is then buffered: it is reported at once, listed in
every Hello and heartbeat, and written when the disk recovers. Until then `problem` is set and dispatches are declined.

A token with a buffered decline does not start after being reassigned, even if a crash loses the buffer:

- In this process, the buffered result answers any repeated dispatch.
- A leader welcomes the next process only after committing its incarnation, so it sees any committed decline. If the
  decline was not committed, no other worker has the launch, and starting it is safe.
- If the failed write reached the disk after all, it marks the token as started, which also prevents a start.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable

from coordinator.api.v1 import session_pb2, types_pb2
from coordinator.common.model import Clock
from worker_agent.cluster.cron.command import token_of
from worker_agent.cluster.cron.launch_log import Begin, Change, CommitQueue, Finish

NEVER_RAN = ""
"""The run id recorded for a token that was declined, or cancelled before it was accepted."""
RETRY_S = 1.0
"""Delay between attempts to write to a failed launch log."""

_log = logging.getLogger(__name__)

BufferedResult = tuple[session_pb2.LaunchReport, tuple[Change, ...]]
"""A result and the launch log records still to be written for it."""


class ResultReporter:
    """Records and reports results. Not thread-safe."""

    def __init__(
        self, commits: CommitQueue, clock: Clock, on_report: Callable[[session_pb2.LaunchReport], None]
    ) -> None:
        self._commits = commits
        self._clock = clock
        self._on_report = on_report
        self._refusals: dict[str, asyncio.Task[None]] = {}
        """Record writes in progress for tokens that will never start."""
        self._buffered: dict[str, BufferedResult] = {}
        self._retrying: asyncio.Task[None] | None = None
        self.problem = ""
        """Why the launch log is not writable; empty while it is."""

    @property
    def buffered(self) -> list[session_pb2.LaunchReport]:
        """Unacknowledged results that are not on disk."""
        return [report for report, _ in self._buffered.values()]

    def is_refusing(self, token: str) -> bool:
        """Return whether a refusal of the token is being recorded. It is reported afterwards."""
        return token in self._refusals

    def get_buffered(self, token: str) -> session_pb2.LaunchReport | None:
        """Return the token's buffered result, if any."""
        buffered = self._buffered.get(token)
        return None if buffered is None else buffered[0]

    async def finish(self, report: session_pb2.LaunchReport) -> None:
        """Record the result of a run, then report it."""
        report.finished_unix_ms = self._clock.wall_ms()
        await self._record(report, (Finish(token_of(report), report),))

    def refuse(self, report: session_pb2.LaunchReport) -> None:
        """In the background, record that a token will never start, then report it."""
        token = token_of(report)
        self._refusals[token] = asyncio.create_task(self._refuse(token, report), name=f"refusal of {token}")

    async def decline(self, report: session_pb2.LaunchReport, reason: str) -> None:
        """Record that an accepted token will not start after all, then report the decline."""
        report.state = types_pb2.LAUNCH_STATE_UNSPECIFIED
        report.decline, report.reason = session_pb2.LAUNCH_DECLINE_BUSY, reason
        report.finished_unix_ms = self._clock.wall_ms()
        await self._record(report, _never_ran_records(report))

    def decline_unwritten(self, report: session_pb2.LaunchReport, error: OSError) -> None:
        """Decline a dispatch whose Begin record could not be written."""
        self._fail(error)
        report.finished_unix_ms = self._clock.wall_ms()
        report.decline, report.reason = session_pb2.LAUNCH_DECLINE_BUSY, self.problem
        self._buffered[token_of(report)] = report, _never_ran_records(report)
        self._on_report(report)

    def mark_acked(self, token: str) -> None:
        """Record the leader's ack of a result."""
        self._buffered.pop(token, None)
        self._commits.mark_acked(token)

    async def close(self) -> None:
        """Wait for pending writes, and try once more to write the buffered results."""
        while self._refusals:
            await asyncio.wait(self._refusals.values())
        if self._retrying is not None:
            self._retrying.cancel()
            await asyncio.wait({self._retrying})
            with contextlib.suppress(OSError):
                await self._write_buffered()

    async def _refuse(self, token: str, report: session_pb2.LaunchReport) -> None:
        report.finished_unix_ms = self._clock.wall_ms()
        try:
            await self._record(report, _never_ran_records(report))
        finally:
            del self._refusals[token]

    async def _record(self, report: session_pb2.LaunchReport, changes: tuple[Change, ...]) -> None:
        is_durable = False
        if not self.problem:
            try:
                await self._commits.commit(*changes)
                is_durable = True
            except OSError as error:
                self._fail(error)
        if not is_durable:
            self._buffered[token_of(report)] = report, changes
        self._on_report(report)

    def _fail(self, error: Exception) -> None:
        if not self.problem:
            _log.error("cannot write the launch log; declining dispatches until it recovers: %s", error)
        what = error.strerror if isinstance(error, OSError) else None
        self.problem = f"cannot write the launch log: {what or error}"
        if self._retrying is None:
            self._retrying = asyncio.create_task(self._retry(), name="launch log retry")

    async def _retry(self) -> None:
        while self.problem:
            await asyncio.sleep(RETRY_S)
            try:
                await self._write_buffered()
            except Exception as error:  # Keep retrying after any error, or dispatches would be declined forever.
                self._fail(error)
            else:
                self.problem = ""
                _log.info("the launch log is writable again")
        self._retrying = None

    async def _write_buffered(self) -> None:
        """Write all buffered results, including those that arrive meanwhile."""
        await self._write_batch()  # Even an empty batch tests the disk, because the launch log rewrites its file.
        while self._buffered:
            await self._write_batch()

    async def _write_batch(self) -> None:
        buffered = dict(self._buffered)
        await self._commits.commit(*(change for _, changes in buffered.values() for change in changes))
        for token in buffered:
            if self._buffered.pop(token, None) is None:  # Acknowledged during the write.
                self._commits.mark_acked(token)


def _never_ran_records(report: session_pb2.LaunchReport) -> tuple[Change, ...]:
    token = token_of(report)
    return Begin(token, NEVER_RAN), Finish(token, report)
