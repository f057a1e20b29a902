"""Derive the masters' health metrics from the reports that they send when they poll the leader. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Collection

from coordinator.api.v1.metrics_pb2 import GetLatestFramesRequest
from coordinator.common.model import WallMs
from coordinator.common.model.formatting import format_names

RESOURCES = ("cpu", "memory", "disk")


class MasterReports:
    """Each master's latest report. A master polls only its leader, so a poll also shows that it takes part in Raft."""

    def __init__(self, master_ids: Callable[[], Collection[str]], silence_s_max: float) -> None:
        self._master_ids = master_ids
        self._silence_s_max = silence_s_max
        self._reports: dict[str, tuple[float, GetLatestFramesRequest]] = {}
        self._leading_since_s: float | None = None
        self.stopped_ms: dict[str, WallMs] = {}
        """When each master announced a clean stop, until it is heard from again."""

    def on_report(self, report: GetLatestFramesRequest, now_s: float, now_ms: WallMs) -> None:
        """Store a master's report, which may be the leader's own."""
        if report.master_id not in self._master_ids():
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
        """Return (value, explanation) by name for the metrics on the masters' health. Call it only while leading."""
        if self._leading_since_s is None:
            self._leading_since_s = now_s
        heard_s = now_s - self._silence_s_max
        ids = sorted(self._master_ids())
        recent = {name: report for name, (at_s, report) in self._reports.items() if at_s >= heard_s and name in ids}
        if len(recent) < len(ids) and self._leading_since_s >= heard_s:
            return {}  # The followers have not had time to report to this leader.
        missing = [
            f"master {name} {'does not vote' if name in recent else 'does not respond'}"
            for name in ids
            if name not in recent or recent[name].is_learner
        ]
        found = {"masters_unavailable": (float(len(missing)), format_names(missing))}
        hosts = {name: self.host_percent(name, now_s) for name in recent}
        for resource in RESOURCES:
            if values := [(host[resource], name) for name, host in hosts.items() if resource in host]:
                found[f"master_{resource}_percent"] = max(values)[0], f"master {max(values)[1]}"
        return found

    def host_percent(self, master_id: str, now_s: float) -> dict[str, float]:
        """Return the utilization of a master's host by resource. The result is empty without a recent report."""
        at_s, report = self._reports.get(master_id, (0, None))
        if report is None or at_s < now_s - self._silence_s_max:
            return {}
        present = {field.name: value for field, value in report.ListFields()}
        return {name: present[f"{name}_percent"] for name in RESOURCES if f"{name}_percent" in present}
