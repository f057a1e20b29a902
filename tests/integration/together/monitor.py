"""What must hold at any moment: the proxy uses TLS, and the operator is told only what is true."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple

import psutil

from coordinator.api.records import Alert
from coordinator.common.model.errors import CoordinatorError
from tests.integration.together.diary import Diary
from tests.integration.together.site import Site

INTERVAL_S = 3.0
LOSS_RULES = {"masters_unavailable", "shards_under_replicated", "instance_unhealthy"}
"""Those that the guide names for a machine that is down."""
CPU_RULES = {"high_cpu_usage", "critical_cpu_usage", "master_high_cpu_usage", "master_cpu_usage", "high_loop_usage"}
"""All machines share the host's cores with Chromium and with whatever else runs there, so these may be true."""
BUSY_SHARE = 0.85


class _CpuSample(NamedTuple):
    unix_ms: float
    idle_s: float
    total_s: float

    @classmethod
    def take(cls) -> _CpuSample:
        times = psutil.cpu_times()
        return cls(unix_ms=1_000 * time.time(), idle_s=times.idle, total_s=sum(times))


class Monitor:
    """Create it before the machines start, so that it knows how busy the host has been."""

    def __init__(self, site: Site, diary: Diary) -> None:
        self._site = site
        self._diary = diary
        self._cpu_samples = [_CpuSample.take()]
        self._seen: set[tuple[str, str, int]] = set()
        self._pool_text = ""

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Check in the background."""
        is_done = threading.Event()

        def watch() -> None:
            while not is_done.wait(INTERVAL_S):
                self._cpu_samples.append(_CpuSample.take())
                self._check_proxy()
                with suppress(CoordinatorError):  # There may be no leader.
                    self._check_alerts()
                    self._note_pool()

        thread = threading.Thread(target=watch)
        thread.start()
        try:
            yield
            assert thread.is_alive(), "the monitor has failed"
        finally:
            is_done.set()
            thread.join()

    def problems(self) -> list[str]:
        """Return those of `clusterctl status`, except for the alerts about CPU time, which are checked above."""
        problems = self._site.client.status().problems
        return [each for each in problems if not any(f"alert {rule}" in each for rule in CPU_RULES)]

    def _check_proxy(self) -> None:
        config = self._site.proxy.file.read_text()
        if "ssl verify required" not in config:
            self._diary.find(f"the proxy reaches the gateways without TLS: {config}")

    def _check_alerts(self) -> None:
        for view in self._site.client.alerts.list().alerts:
            alert = view.alert
            key = (alert.rule, alert.subject, alert.fired_unix_ms)
            if not alert.fired_unix_ms or key in self._seen:
                continue
            self._seen.add(key)
            description = f"alert {alert.rule} for {alert.subject} ({alert.values})"
            if self._is_true(alert):
                self._diary.note(description)
            else:
                self._diary.find(f"false {description}")

    def _is_true(self, alert: Alert) -> bool:
        if alert.rule in CPU_RULES:
            before = [each for each in self._cpu_samples if each.unix_ms <= alert.since_unix_ms][-1]
            now = self._cpu_samples[-1]
            return 1 - (now.idle_s - before.idle_s) / (now.total_s - before.total_s) >= BUSY_SHARE
        return alert.rule in LOSS_RULES and self._diary.is_machine_lost

    def _note_pool(self) -> None:
        (pool,) = self._site.client.scaling.status().pools
        text = f"{pool.ready} of {pool.desired} instances are ready"
        if text != self._pool_text:
            self._diary.note(f"{text}; {pool.decision.reason}")
        self._pool_text = text
