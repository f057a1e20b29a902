"""What a master knows about the others from their polls for metrics. Pure."""

from __future__ import annotations

from collections.abc import Iterable

from coordinator.api.v1.metrics_pb2 import GetLatestFramesRequest
from coordinator.common.model import WallMs
from coordinator.common.model.formatting import format_names


class MasterReports:
    """A master polls only the leader that it follows, so a poll also shows that it takes part in Raft."""

    def __init__(self, master_ids: Iterable[str], silence_s_max: float) -> None:
        self._ids = sorted(master_ids)
        self._silence_s_max = silence_s_max
        self._reports: dict[str, tuple[float, GetLatestFramesRequest]] = {}
        self._leading_since_s: float | None = None
        self.stopped_ms: dict[str, WallMs] = {}
        """When each master announced a clean stop, until it is heard from again."""

    def on_report(self, report: GetLatestFramesRequest, now_s: float, now_ms: WallMs) -> None:
        """Store a master's report, which may be the leader's own."""
        if report.master_id not in self._ids:
            return
        if report.is_stopping:
            self.stopped_ms[report.master_id] = now_ms
        else:
            self.stopped_ms.pop(report.master_id, None)
            self._reports[report.master_id] = now_s, report

    def end_term(self) -> None:
        """Forget the reports, which only the leader receives."""
        self._reports, self._leading_since_s = {}, None

    @property
    def certificates_ms(self) -> list[int]:
        """When the certificates of the masters expire."""
        return [at_ms for _, report in self._reports.values() if (at_ms := report.certificate_expires_unix_ms)]

    def measure(self, now_s: float) -> dict[str, tuple[float, str]]:
        """Return the values and notes of the cluster metrics that describe the masters. Call it only while leading."""
        if self._leading_since_s is None:
            self._leading_since_s = now_s
        heard_s = now_s - self._silence_s_max
        recent = {name: report for name, (at_s, report) in self._reports.items() if at_s >= heard_s}
        if len(recent) < len(self._ids) and self._leading_since_s >= heard_s:
            return {}  # The followers have not had time to report to this leader.
        missing = [
            f"master {name} {'does not vote' if name in recent else 'does not respond'}"
            for name in self._ids
            if name not in recent or recent[name].is_learner
        ]
        found = {"masters_unavailable": (float(len(missing)), format_names(missing))}
        if disks := [(report.disk_percent, name) for name, report in recent.items() if report.disk_percent]:
            found["master_disk_percent"] = max(disks)[0], f"master {max(disks)[1]}"
        return found
