"""Decide which handlers hang, from the reports of all dispatchers of a pool. No I/O.

A handler counts as hanging if none of its attempts has succeeded recently, and several have made no progress for much
longer than its *usual quiet time*: the longest pause in a recent successful attempt. Without that baseline, a hang
looks like a long task, so nothing is reported. Both the dispatchers and the leader remember the baseline, so that it
survives a deployment, which restarts the dispatchers, as well as a leader change.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping

from coordinator.api.v1.metrics_pb2 import HandlerProgress
from coordinator.common.metrics.samples import Sample, clean_note
from coordinator.common.model.formatting import format_duration

QUIET_S_MIN = 45.0
"""The minimum number of seconds without progress before an attempt counts as stalled.

An unanswered model call is reported sooner than this, so that a provider's hang is not blamed on the handler.
"""
USUAL_FACTOR = 4
ATTEMPTS_MIN = 5
"""The number of stalled attempts from which a handler counts as hanging.

Fewer may just have large inputs. They count as a hang only if they fill the pool while other tasks wait.
"""


class HangDetector:
    """Detects the hanging handlers of one pool, for one leadership term."""

    def __init__(self) -> None:
        self._usual_s: dict[str, int] = {}
        self._evidence: dict[str, tuple[float, int]] = {}
        """When each handler was last seen to hang, and for how many seconds."""

    def assess(self, reports: Iterable[HandlerProgress], pool: Mapping[str, float], now_s: float) -> Sample:
        """Return a sample with the pool's metrics `tasks_stuck` and `usual_quiet_time`.

        `pool` has the pool's other metrics by name, of which `queue_depth` and `slots` are read.
        """
        by_name = defaultdict[str, list[HandlerProgress]](list)
        for report in reports:
            by_name[report.name].append(report)
        sample = Sample({"tasks_stuck": 0, "usual_quiet_time": 0})
        for name, parts in sorted(by_name.items()):
            ages_s = [each.since_success_s for each in parts if each.HasField("since_success_s")]
            if known_s := [each.usual_quiet_s for each in parts if each.HasField("usual_quiet_s")]:
                self._usual_s[name] = max(*known_s, 0 if ages_s else self._usual_s.get(name, 0))
            newest = [row for each in parts for row in each.quiet.items()]
            running = newest + [row for each in parts for row in each.overtaken.items()]
            if not running or (usual_s := self._usual_s.get(name)) is None:
                continue
            sample.values["usual_quiet_time"] = max(sample.values["usual_quiet_time"], 1000 * usual_s)
            limit_s = max(QUIET_S_MIN, USUAL_FACTOR * usual_s)
            is_blocking = pool.get("queue_depth") and 0 < pool.get("slots", 0) <= _count(running, limit_s)
            if min(ages_s, default=limit_s) < limit_s:
                self._evidence.pop(name, None)
            elif is_blocking or _count(newest, limit_s) >= ATTEMPTS_MIN:
                self._evidence[name] = now_s, max(running)[0]
            seen_s, quiet_s = self._evidence.get(name, (-math.inf, 0))
            if now_s - seen_s < 2 * limit_s:  # Attempts that time out together are replaced by young ones.
                # The younger attempts count too. Otherwise each new instance would justify the next.
                sample.add("tasks_stuck", _count(running, 0))
                sample.notes["tasks_stuck"] = clean_note(
                    f"task {name} has made no progress for {format_duration(quiet_s)}"
                )
        return sample


def _count(attempts: Iterable[tuple[int, int]], quiet_s_min: float) -> int:
    return sum(count for quiet_s, count in attempts if quiet_s >= quiet_s_min)
