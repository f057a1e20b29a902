"""When a leader appends what was proposed: at once, or together with more. Passive, pure.

A batch costs a sync and an append per follower, however many commands are in it, and a gRPC server takes in one call
per turn of the event loop: were each call appended at once, each would pay for all of that. So

- while a batch is on its way, what comes in gathers; it is appended when the batch is committed;
- when that has happened, those who just got their answer may be back soon: where several were seen at once, the next
  batch waits until as many are there, for LINGER_S at most. Taking the calls in is work that is to be done anyhow, so
  waiting costs a busy leader nothing (PostgreSQL's `commit_delay` and `commit_siblings` rest on the same thought). How
  many to expect grows with every batch that more came behind, and falls to who was there when some did not come;
- both waits go on, to BURST_S_MAX, while the calls come closer together than BURST_GAP_S: a leader that has hardly time
  to take them in would else append them three at a time, and have even less.

A caller who is alone waits for nothing. No batch is waited for longer than COMMIT_WAIT_S_MAX unless calls crowd, so
masters
that are far apart keep several on their way, and where no majority answers, commands reach the log all the same. What
is urgent, as all that the leader's own controllers decide, waits for nobody and takes along what is queued.

With 64 callers on two cores, through the API: 0.08 syncs per commit in the place of 0.28, and 1.3 to 1.5 times the
commits per second; with 8 callers 1.4 times, with 2 callers 1.2 times.
"""

from __future__ import annotations

COMMIT_WAIT_S_MAX = 0.005
LINGER_S = 0.008
BURST_GAP_S = 0.006
BURST_S_MAX = 0.03


class Batcher:
    """What one leader has queued and what it has on its way. Times are seconds of its monotonic clock."""

    def __init__(self) -> None:
        self.queued = 0
        """Commands that wait for being appended."""
        self._batch_size = 0
        self._last_index = 0
        self._until_s = 0.0
        """When the present wait ends, unless calls crowd; then at `_burst_until_s` at the latest."""
        self._burst_until_s = 0.0
        self._proposed_s = 0.0
        self._concurrency = 1
        """As many callers as lately were there at once."""
        self.is_urgent = False
        """What is queued shall not wait for company."""
        self._target_size = 0
        """Once the latest batch is committed: as many as the next one waits for; 0 before."""
        self.paused_until_s = 0.0
        """Nothing at all is appended before then: a follower is to have the whole log (Raft thesis 3.10)."""

    def proposed(self, now_s: float) -> None:
        """One more command waits."""
        self.queued += 1
        self._proposed_s = now_s

    def should_wait(self, commit_index: int, now_s: float) -> bool:
        """True while what is queued is better not appended yet."""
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
        """All that was queued is in the log, whose last entry is this, or was passed on to the leader."""
        was_urgent, self.is_urgent = self.is_urgent, False
        if self.queued:
            if self.queued < self._target_size and not was_urgent:
                self._concurrency = self.queued
            # Who is urgent is the leader itself, and comes back when it has decided something, not for its answer.
            self._batch_size, self.queued, self._target_size = 0 if was_urgent else self.queued, 0, 0
            self._last_index = last_index
            self._wait(now_s, COMMIT_WAIT_S_MAX)
