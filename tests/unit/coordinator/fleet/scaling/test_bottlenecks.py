"""Signatures, remediations and pipeline analysis, against the real state machine in virtual time."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from itertools import combinations
from typing import Any

import pytest

from coordinator.api.v1.bottleneck_pb2 import Bottleneck
from coordinator.api.v1.bottleneck_types_pb2 import Remediate
from coordinator.api.v1.catalog_pb2 import AppInstance, CacheSwitches, RegisterApp, RegisterAppRequest
from coordinator.api.v1.provisioning_types_pb2 import ManagedPool, UpdateInstances
from coordinator.api.v1.scaling_types_pb2 import ScalePool, ScalingDecision, SetScalingPaused
from coordinator.common.config.loader import parse, render
from coordinator.common.config.sections.bottlenecks import SIGNATURES, BottleneckSettings
from coordinator.common.config.sections.scaling import PoolScalingSettings, ScalingSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.metrics.expression import Expression
from coordinator.common.metrics.registry import MetricScope, Subject
from coordinator.common.model import WallMs
from coordinator.common.model.errors import ConfigError
from coordinator.core.machine.snapshot import decode_snapshot, encode_snapshot
from coordinator.fleet.scaling.autoscaling.machine import POOL_SCALES
from coordinator.fleet.scaling.bottlenecks.detector import Detector
from coordinator.fleet.scaling.bottlenecks.pipelines import analyze_pipelines
from coordinator.fleet.scaling.bottlenecks.remediation import plan_remediations
from coordinator.fleet.scaling.provisioning.model import Instance, Phase
from coordinator.fleet.scaling.provisioning.status import pool_status
from coordinator.fleet.tasks.catalog import INSTANCES
from coordinator.local.local_cluster import make_config
from tests.support.drivers.machine import MachineDriver

POOL, W1, W2 = Subject("pool", "gpt"), Subject("node", "w1"), Subject("node", "w2")
THRESHOLDS = {
    "gpt_throttling": {"gpt_latency": 5000, "queue_depth_gpt": 20},
    "memory_pressure": {"memory_percent": 90, "swap_usage": 50, "gc_frequency": 10},
    "cpu_saturation": {"cpu_percent": 95, "load_avg": 8, "context_switches": 50_000},
    "network_congestion": {"network_latency": 200, "packet_loss": 1, "bandwidth_utilization": 90},
    "disk_io": {"disk_queue_depth": 10, "disk_utilization": 90, "io_wait": 20},
}
EXCEEDED = {
    signature: {name: value + 0.1 for name, value in values.items()} for signature, values in THRESHOLDS.items()
}
CALM = {"gpt_calls_waiting": 0, "tasks_throttled": 0, "host_memory_percent": 85}
"""Values that indicators need beside those above."""
GPT = EXCEEDED["gpt_throttling"] | CALM
_, MEMORY, CPU, NETWORK, DISK = EXCEEDED.values()
QUIET_HOST = {"host_cpu_percent": 0, "loop_utilization": 0, "gpt_throttled_per_min": 0}


class Fleet(MachineDriver):
    """A leader, and a busy autoscaled pool of two workers whose metrics the test sets."""

    def __init__(self, **settings: Any) -> None:
        super().__init__()
        self.bootstrap()
        self.accept(scale_pool=ScalePool(pool="gpt", decision=ScalingDecision(after=2)))
        self.join("w1")
        self.join("w2")
        self.data: dict[Subject, dict[str, float]] = {
            POOL: {"demand": 50, "queue_depth": 30, "scale_out_blocked": 0},
            W1: {"cpu_cores": 4},
        }
        self._pool_history: list[dict[str, float]] = []
        self.found: list[Bottleneck] = []
        self.config = ClusterConfig(scaling=ScalingSettings((PoolScalingSettings("gpt"),)))
        self.fail_over(**settings)

    def join(self, name: str) -> None:
        self.add_worker(name)
        instance = AppInstance(id=name, incarnation="1", slots={"gpt": 10})
        self.accept(register_app=RegisterApp(app=RegisterAppRequest(instance=instance)))

    def fail_over(self, **settings: Any) -> None:
        self.config = replace(self.config, bottlenecks=BottleneckSettings(**settings))
        self.state = decode_snapshot(encode_snapshot(self.state))
        self._detectors = [Detector(each, self.config.bottlenecks, self) for each in SIGNATURES]

    def wait(self, seconds: int) -> list[Remediate]:
        """Evaluate every five seconds, and return the committed actions."""
        actions = []
        for _ in range(seconds // 5):
            self.time_ms, self.found = WallMs(self.time_ms + 5_000), []
            self._pool_history.append(dict(self.values(POOL)))
            for detector in self._detectors:
                found, transitions = detector.evaluate(self.state, self.time_ms / 1_000)
                self.found += found
                for transition in transitions:
                    self.accept(set_bottleneck=transition)
            for action in plan_remediations(self.config, self.state, self, self.found, self.time_ms):
                self.accept(remediate=action)
                actions.append(action)
        return actions

    def events(self, kind: str) -> list[str]:
        return [event.message for _, event in sorted(self.state.events.items()) if event.kind == kind]

    def desired(self) -> int:
        return POOL_SCALES.of(self.state)["gpt"].desired

    def switches(self, name: str = "w1") -> CacheSwitches:
        return INSTANCES.of(self.state)[name].cache_switches

    def subjects(self, scope: MetricScope) -> list[Subject]:
        return [subject for subject in self.data if subject.scope == scope]

    def values(self, subject: Subject) -> Mapping[str, float]:
        return self.data.get(subject, {})

    def evaluate(self, expression: Expression, subject: Subject) -> bool | None:
        def window(metric: str, seconds: float) -> list[float]:
            samples = self._pool_history[-int(seconds) // 5 :] if subject == POOL else [dict(self.values(subject))]
            return [values[metric] for values in samples if metric in values]

        return expression.evaluate(self.values(subject), window)

    def inputs(self, expression: Expression, subject: Subject) -> dict[str, float | None]:
        return expression.inputs(self.values(subject))

    def cause(self, expression: Expression, subject: Subject) -> str:
        return ""


@pytest.mark.parametrize(
    ("signature", "severity"), list(zip(THRESHOLDS, ("critical", "critical", "high", "high", "medium"), strict=True))
)
def test_any_two_indicators_match(signature: str, severity: str) -> None:
    """A value at its threshold does not count, and neither does a missing one."""
    for count in range(4):
        for exceeded in map(dict, combinations(EXCEEDED[signature].items(), count)):
            for others in (THRESHOLDS[signature], {}):
                fleet = Fleet()
                fleet.data[POOL if "gpt" in signature else W1] |= (
                    CALM | others | exceeded | (QUIET_HOST if others else {})
                )
                fleet.wait(5)
                assert [(each.signature, each.severity) for each in fleet.found] == [(signature, severity)] * (
                    count > 1
                )
                for found in fleet.found:
                    assert sum(each.HasField("is_met") for each in found.indicators) == (len(others) or count)


def test_no_instance_is_added_for_the_load_on_shards() -> None:
    """The report says what would help."""
    fleet = Fleet()
    fleet.data[W1] |= {"loop_utilization": 99, "worker_loop_utilization": 99}
    assert not fleet.wait(60)
    assert "add a worker that holds shards" in fleet.found[0].withheld[0]


def test_no_instance_is_added_while_the_autoscaler_holds_the_pool() -> None:
    """A new leader that has not evaluated the pool yet does not lift the hold, nor does a short dip in the load."""
    fleet = Fleet()
    fleet.data[W2] = CPU | {"cpu_cores": 4}
    fleet.data[POOL]["scale_out_blocked"] = 1
    assert not fleet.wait(60)
    fleet.fail_over()
    del fleet.data[POOL]["scale_out_blocked"]
    assert not fleet.wait(90)
    for is_blocked in (1, 0, 1, 0):
        fleet.data[POOL]["scale_out_blocked"] = is_blocked
        assert not fleet.wait(15)
    assert "busy cores or shard worker" in fleet.found[0].withheld[0]
    fleet.wait(60)
    assert fleet.desired() == 3


def test_a_bottleneck_must_last_and_outlives_an_election() -> None:
    """Spikes do nothing. A gap in the metrics causes no second event, but a worker that stays silent is cleared."""
    fleet = Fleet()
    for values in (CPU, {}, CPU):
        fleet.data[W1] = values
        assert not fleet.wait(25)
    fleet.wait(15)
    fleet.fail_over()
    for values in ({}, CPU, {}, {}):
        fleet.data[W1] = values
        fleet.wait(45)
    assert fleet.events("bottleneck") == [
        "cpu_saturation detected on w1: cpu_percent=95.1, load_avg=8.1, context_switches=50000.1",
        "cpu_saturation cleared on w1: no data",
    ]


@pytest.mark.parametrize(("subject", "values"), [(POOL, GPT), (W1, MEMORY), (W1, CPU)])
def test_scale_out_happens_once_per_cooldown(subject: Subject, values: dict[str, float]) -> None:
    """Neither a duplicate command nor a new leader acts again early."""
    fleet = Fleet()
    fleet.data[subject] |= values
    for action in fleet.wait(40):
        assert "cooldown" in fleet.refuse(remediate=action).message
    fleet.join("w3")
    fleet.data[POOL]["busy_slots"] = 30
    fleet.fail_over()
    assert not fleet.wait(280)
    assert fleet.desired() == 3
    fleet.wait(20)
    assert fleet.desired() == 4


@pytest.mark.parametrize(("subject", "values"), [(POOL, GPT), (W1, MEMORY), (W1, CPU)])
def test_a_scale_out_that_did_not_help_is_not_repeated(subject: Subject, values: dict[str, float]) -> None:
    """Neither the symptom nor the throughput has changed with the third instance."""
    fleet = Fleet()
    fleet.data[POOL] |= {"busy_slots": 20, "cpu_percent": 96, "memory_percent": 91}
    fleet.data[subject] |= values
    fleet.wait(40)
    fleet.join("w3")
    fleet.fail_over()
    fleet.wait(900)
    assert fleet.desired() == 3
    assert "scale out gpt: more instances do not help" in fleet.found[0].withheld


@pytest.mark.parametrize(
    ("values", "reason"),
    [
        ({"demand": 50, "queue_depth": 30, "tasks_throttled": 31}, "rate limit"),
        ({"demand": 50, "queue_depth": 30, "gpt_throttled_per_min": 1}, "rate limit"),
        ({"demand": 5, "queue_depth": 0}, "no task is waiting"),
        ({"demand": 1, "queue_depth": 1}, "more instances than tasks"),
        ({}, "unavailable"),
    ],
)
def test_a_useless_scale_out_is_withheld(values: dict[str, float], reason: str) -> None:
    """The report says why."""
    fleet = Fleet()
    fleet.data[POOL] = GPT | {"scale_out_blocked": 0} | values
    assert not fleet.wait(60)
    assert reason in fleet.found[0].withheld[0]


@pytest.mark.parametrize(("utilization", "size"), [(70, 2), (95, 3)])
def test_a_saturated_instance_grows_an_elastic_pool_only_if_that_is_full(utilization: int, size: int) -> None:
    """After a rise, the first instance's bottleneck outlasts the arrival of the others."""
    fleet = Fleet()
    fleet.data[POOL] |= {"elastic_instances": 2, "app_utilization": utilization}
    fleet.data[W1] |= CPU
    fleet.wait(60)
    assert fleet.desired() == size


def test_the_heaviest_instance_is_replaced_alone() -> None:
    """Nothing happens while the pool is paused, and a second replacement waits for the first."""
    fleet, rows = Fleet(), [Instance(name, "gpt", Phase.READY, 1).to_proto() for name in ("w1", "w2")]
    fleet.accept(update_instances=UpdateInstances(pool=ManagedPool(name="gpt", desired=2), instances=rows))
    fleet.data |= {W1: MEMORY | {"memory_bytes": 1}, W2: MEMORY | {"memory_bytes": 2}}
    fleet.accept(set_scaling_paused=SetScalingPaused(pool="gpt", paused=True))
    assert not fleet.wait(60)
    fleet.accept(set_scaling_paused=SetScalingPaused(pool="gpt"))
    fleet.wait(5)
    fleet.data[W1]["memory_bytes"] = 3
    fleet.wait(600)
    assert pool_status(fleet.state, "gpt").replacing == ("w2",)


def test_cache_switches_follow_each_workers_bottlenecks() -> None:
    """They stay for the cooldown, except that memory pressure shrinks the cache at once."""
    fleet = Fleet()
    fleet.data |= {W1: NETWORK, W2: DISK}
    fleet.wait(40)
    assert fleet.switches("w2") == CacheSwitches(write_behind=True, more_memory=True)
    fleet.data |= {W1: {}, W2: DISK | MEMORY}
    fleet.wait(100)
    assert fleet.switches() == CacheSwitches(compress=True, more_memory=True)
    assert fleet.switches("w2") == CacheSwitches(write_behind=True)
    fleet.wait(200)
    assert fleet.switches() == CacheSwitches()


@pytest.mark.parametrize(("mode", "events"), [("dry-run", 3), ("off", 0)])
def test_other_modes_change_nothing(mode: str, events: int) -> None:
    """A dry run records each action once and does not delay the real one. Both modes revert the switches."""
    fleet = Fleet(remediation=mode)
    instances = INSTANCES.of(fleet.state)
    fleet.data[W1] = MEMORY | DISK
    fleet.wait(100)
    assert [event.partition(":")[0] for event in fleet.events("remediation")] == ["dry run"] * events
    assert (fleet.desired(), INSTANCES.of(fleet.state)) == (2, instances)
    fleet.fail_over()
    assert len(fleet.wait(5)) == 3
    fleet.fail_over(remediation=mode)
    fleet.wait(5)
    assert fleet.switches() == CacheSwitches()


@pytest.mark.parametrize(
    ("pools", "loads", "expected"),
    [
        pytest.param("abc", [(0, 1, 10), (0, 1, 90), (0, 1, 20)], [1], id="no queue"),
        pytest.param("abc", [(0, 1, 900), (0, 1, 90), (9, 2000, 20)], [2], id="too few slots"),
        pytest.param("abc", [(900, 9000, 10), (100, 3000, 10), (95, 2000, 20)], [2], id="back pressure"),
        pytest.param("abc", [(0, 9000, 10), (0, 2000, 90), (0, 1, 20)], [1], id="drained backlog"),
        pytest.param("aab", [(900, 9000, 10), (0, 1, 90), (0, 1, 200)], [1], id="shared pool"),
        pytest.param("abx", [(900, 9000, 10), (0, 1, 90)], [], id="silent pool"),
        pytest.param("abc", [], [], id="idle"),
    ],
)
def test_the_limiting_stage(pools: str, loads: list[tuple[int, int, int]], expected: list[int]) -> None:
    """The stage that causes a wait is named, wherever the tasks wait."""
    fleet, app = Fleet(), RegisterAppRequest(instance=AppInstance(id="w3"))
    pipeline = app.pipelines.add(name="chain")
    for index, pool in enumerate(pools):
        pipeline.stages.add(task=app.tasks.add(name=f"step{index}", pool=pool).name)
    fleet.accept(register_app=RegisterApp(app=app))
    fleet.data = {Subject("pool", pool): {"queue_depth": 0} for pool in "abc"}
    for index, load in enumerate(loads):
        values = zip(("queue_depth", "wait_time", "service_time"), load, strict=True)
        fleet.data[Subject("stage", f"chain/{index}")] = dict(values)
    (analysis,) = analyze_pipelines(fleet.state, fleet)
    assert [index for index, stage in enumerate(analysis.stages) if stage.is_limiting] == expected


@pytest.mark.parametrize(
    ("indicators", "error"),
    [
        (["io_wait > 1", "5 < io_wiat"], "column 5: unknown metric"),
        (["io_wait > 1", "queue_depth > 1"], "no value per node"),
        (["io_wait > 1"], "can never match"),
    ],
)
def test_invalid_indicators_are_refused(indicators: list[str], error: str) -> None:
    """The error names the line and the mistake."""
    with pytest.raises(ConfigError, match=f"cluster.toml:2: .*{error}"):
        parse(f"[bottlenecks]\ndisk_io = {indicators}\n{render(make_config(1, 0))}", "cluster.toml")


@pytest.mark.parametrize(
    ("signature", "values"),
    [
        ("cpu_saturation", {"cpu_percent": 0.5, "host_cpu_percent": 100, "load_avg": 29}),
        ("memory_pressure", {"memory_percent": 2, "host_memory_percent": 97}),
    ],
)
def test_a_host_that_others_saturate_is_detected_but_not_acted_on(signature: str, values: dict[str, float]) -> None:
    fleet = Fleet()
    fleet.data[W1] |= values
    assert fleet.wait(60) == []
    assert [(each.signature, each.state) for each in fleet.found] == [(signature, "active")]
    assert "other processes" in fleet.found[0].withheld[0]
