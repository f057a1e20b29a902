"""Decide when the leader appends queued proposals (group commit). No I/O.

A batch costs one fsync and one append per follower, whatever its size. The gRPC server accepts one call per event loop
iteration, so without batching every call would pay that cost.

- While a batch is in flight, new proposals queue until it commits, for at most COMMIT_WAIT_S_MAX.
- After a commit, its callers are likely to propose again. The next batch waits up to LINGER_S for as many proposals as
  were recently concurrent. A busy leader loses nothing, because it spends that time accepting the calls (compare
  PostgreSQL's `commit_delay` and `commit_siblings`). The estimate grows when proposals queue behind a batch, and drops
  to the actual batch size when fewer arrive.
- Both waits extend up to BURST_S_MAX while proposals arrive less than BURST_GAP_S apart. Otherwise an overloaded leader
  would append tiny batches and fall further behind.

A single caller never waits. Because the waits are bounded, high-latency clusters keep several batches in flight, and
commands reach the log even without a quorum. Urgent proposals, such as those from the leader's controllers, flush the
queue immediately.

Measured through the API on two cores: with 64 callers, syncs per commit fall from 0.28 to 0.08 and throughput rises 1.3
to 1.5 times. Throughput rises 1.4 times with 8 callers and 1.2 times with 2.
"""

from __future__ import annotations

COMMIT_WAIT_S_MAX = 0.005
LINGER_S = 0.008
BURST_GAP_S = 0.006
BURST_S_MAX = 0.03


class ProposalBatcher:
    """Tracks a leader's queued proposals and its batch in flight. Times are monotonic seconds."""

    def __init__(self) -> None:
        self.queued = 0
        """Number of commands waiting to be appended."""
        self._batch_size = 0
        self._last_index = 0
        self._until_s = 0.0
        """Monotonic time until which queued commands are held back. A burst can extend it to `_burst_until_s`."""
        self._burst_until_s = 0.0
        self._proposed_s = 0.0
        self._concurrency = 1
        """Estimated number of callers that propose concurrently. It becomes the next batch's target size."""
        self.is_urgent = False
        """Whether the queue holds an urgent command."""
        self._target_size = 0
        """Number of commands that the next batch waits for; 0 until the previous batch commits."""
        self.paused_until_s = 0.0
        """Monotonic time until which the leader appends nothing.

        The pause lets the target of a leadership transfer catch up (Raft thesis 3.10).
        """

    def proposed(self, now_s: float) -> None:
        """Record a newly queued command."""
        self.queued += 1
        self._proposed_s = now_s

    def should_wait(self, commit_index: int, now_s: float) -> bool:
        """Return whether appending the queued commands should be delayed."""
        if commit_index >= self._last_index and not self._target_size:
            self._target_size = self._concurrency = max(
                self._concurrency, self._batch_size + self.queued if self.queued else 1
            )
            self._wait(now_s, LINGER_S)
        if self.is_urgent:
            return now_s < self.paused_until_s
        until_s = max(self._until_s, min(self._proposed_s + BURST_GAP_S, self._burst_until_s))
        is_early = now_s < until_s and (not self._target_size or self.queued < self._target_size)
        return is_early or now_s < self.paused_until_s

    def _wait(self, now_s: float, seconds: float) -> None:
        self._until_s, self._burst_until_s = now_s + seconds, now_s + BURST_S_MAX

    def appended(self, last_index: int, now_s: float) -> None:
        """Record that the queue was appended up to `last_index`, or forwarded to the leader."""
        was_urgent, self.is_urgent = self.is_urgent, False
        if self.queued:
            if self.queued < self._target_size and not was_urgent:
                self._concurrency = self.queued
            # Urgent commands come from controllers, which do not propose again just because they got a result.
            self._batch_size, self.queued, self._target_size = 0 if was_urgent else self.queued, 0, 0
            self._last_index = last_index
            self._wait(now_s, COMMIT_WAIT_S_MAX)
