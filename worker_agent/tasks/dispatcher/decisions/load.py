"""Summarize one dispatcher's load for the leader, per pool, class and pipeline stage. Pure."""

from __future__ import annotations

from collections import defaultdict

from coordinator.api.v1.metrics_pb2 import PartitionSamples
from coordinator.features.monitoring.registry import Subject
from coordinator.features.monitoring.samples import ActiveUsers, EventWindow, Sample
from coordinator.features.tasks.model import CLASSES, Priority
from worker_agent.tasks.dispatcher.decisions.machine import DispatchMachine
from worker_agent.tasks.dispatcher.decisions.progress import ProgressMeter
from worker_agent.tasks.dispatcher.decisions.queues import Phase
from worker_agent.tasks.dispatcher.decisions.symptoms import SymptomMeter
from worker_agent.tasks.dispatcher.decisions.table import Turn

ARRIVAL_WINDOW_S = 10.0
_PHASE_METRICS = {
    Phase.SERIAL: "tasks_blocked",
    Phase.READY: "queue_depth",
    Phase.RUNNING: "busy_slots",
    Phase.FORWARDING: "tasks_blocked",
    Phase.SEALING: "tasks_blocked",
}
"""Tasks in any other phase count as delayed."""
_ZERO_WHEN_IDLE = (*_PHASE_METRICS.values(), "tasks_delayed", "request_rate", "tasks_completed", "oldest_wait_time")


class LoadMeter:
    """Collects the events of one dispatcher's committed turns."""

    def __init__(self, now_s: float) -> None:
        self._arrivals = EventWindow[tuple[str, Priority, str]](now_s, ARRIVAL_WINDOW_S)
        self._events = EventWindow[tuple[str, Priority, str]](now_s)
        self._users = ActiveUsers()
        self._symptoms = SymptomMeter(now_s)
        self._progress = ProgressMeter()

    def observe(self, turn: Turn, now_s: float) -> None:
        """Record a committed turn."""
        for metric, entry, value in turn.observations:
            window = self._arrivals if metric == "request_rate" else self._events
            window.add((metric, entry.priority, entry.stage), value)
        if turn.observations:
            self._users.add({entry.user for _, entry, _ in turn.observations}, now_s)
            self._symptoms.observe(turn)
        self._progress.observe(turn)

    def report(self, partition: str, machine: DispatchMachine, now_s: float, now_ms: int) -> PartitionSamples:
        """Return the current samples. The cost does not depend on the number of queued tasks."""
        samples = defaultdict[Subject, Sample](lambda: Sample(dict.fromkeys(_ZERO_WHEN_IDLE, 0)))
        table, pool = machine.table, samples[Subject("pool", machine.pool.name)]

        def affected(priority: Priority, stage: str = "") -> list[Sample]:
            found = [pool, samples[Subject("class", CLASSES[priority].name)]]
            return [*found, samples[Subject("stage", stage)]] if stage else found

        is_throttled, metrics = machine.is_throttled(now_ms), _PHASE_METRICS
        if is_throttled:
            metrics = {phase: name for phase, name in metrics.items() if name != "queue_depth"}
        # An instance offers one more slot for each attempt that waits in memory. Neither counts here.
        idle = [entry for entry, pause in table.pauses.items() if pause.is_idle]
        pool.values.update(slots=max(0, machine.routable_slots(now_s) - len(idle)), dead_letters=len(table.dead))
        for (priority, phase), count in table.class_counts.items():
            if phase is not None:
                for sample in affected(priority):
                    sample.add(metrics.get(phase, "tasks_delayed"), count)
        for (stage, phase), count in table.stage_counts.items():
            if phase is not None:
                samples[Subject("stage", stage)].add(metrics.get(phase, "tasks_delayed"), count)
        for entry in idle:
            for sample in affected(entry.priority, entry.stage):
                sample.add("busy_slots", -1)
                sample.add("tasks_delayed", 1)
        runnable = []
        for lane in () if is_throttled else table.ready.lanes.values():
            # More instances would not start these tasks any sooner, so they are not demand.
            is_blocked, is_limited = machine.has_back_pressure(lane), machine.is_rate_limited(lane, now_s)
            if not is_blocked and not is_limited:
                runnable.append(lane)
            for sample in affected(lane.priority, lane.stage):
                if is_blocked or is_limited:
                    sample.add("queue_depth", -lane.size)
                    sample.add("tasks_blocked" if is_blocked else "tasks_delayed", lane.size)
                else:
                    sample.values["oldest_wait_time"] = max(
                        sample.values["oldest_wait_time"], now_ms - lane.oldest.due_ms
                    )
        self._symptoms.report(pool, machine, runnable, now_s, now_ms)
        active = {priority for (priority, phase), count in table.class_counts.items() if phase is not None and count}
        for (metric, priority, stage), total, count, elapsed_s in self._arrivals.read(now_s) + self._events.read(now_s):
            active.add(priority)
            for sample in affected(priority, stage):
                sample.add_events(metric, total, count, elapsed_s)
        if active:
            pool.values["sla_time"] = 1_000 * min(CLASSES[priority].sla_s for priority in active)
        return PartitionSamples(
            partition=partition,
            samples=[sample.to_proto(subject) for subject, sample in samples.items()],
            user_hashes=self._users.hashes(now_s),
            handlers=self._progress.report(machine, now_ms),
        )
