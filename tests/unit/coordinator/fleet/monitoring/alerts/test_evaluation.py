"""Alert evaluation on the real state machine, in virtual time."""

from __future__ import annotations

from itertools import chain, islice

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coordinator.api.v1.alert_types_pb2 import AlertRule, ChangeAlertRules, Notification
from coordinator.common.config.sections.alerts import AlertSettings, ChannelSettings
from coordinator.common.metrics.expression import parse
from coordinator.core.machine.snapshot import decode_snapshot, encode_snapshot
from coordinator.fleet.monitoring.alerts.evaluation import ConditionResult, Evaluation
from coordinator.fleet.monitoring.alerts.machine import ALERTS, GROUPS, OUTBOX_MAX
from coordinator.fleet.monitoring.alerts.rules import BUILT_IN, validate_change
from tests.support.alert_cases import CASES, PAGE, Case
from tests.support.drivers.machine import START_MS, MachineDriver
from tests.support.examples import examples

HIGH, CRITICAL = "high_cpu_usage", "critical_cpu_usage"
WARNING, RESOLVED = f"WARNING: {HIGH} (1 firing)", f"RESOLVED: {HIGH}"


class Fleet(MachineDriver):
    """A leader whose metrics and clock the test controls."""

    def __init__(self, **cpu_percent: float) -> None:
        super().__init__()
        self.bootstrap()
        for name in ("w1", "w2"):
            self.add_worker(name)
        self.settings = AlertSettings(channels=tuple(ChannelSettings(name, "json://host") for name in PAGE))
        self.now_ms: int = START_MS
        self.values: dict[str, dict[str, float]] = {}
        self.set_cpu(**cpu_percent)

    def set_cpu(self, **percent: float) -> None:
        self.values = {f"node/{node}": {"cpu_percent": value, "host_cpu_percent": 0} for node, value in percent.items()}
        self.advance(0)

    def observe(self, rule: AlertRule) -> dict[str, ConditionResult]:
        return {
            subject: ConditionResult(parse(rule.condition).evaluate(values))
            for subject, values in self.values.items()
            if subject.startswith(rule.scope)
        }

    def advance(self, *steps_s: int, commands_max: int | None = None) -> None:
        """Evaluate after each step, as a new leader that has only a snapshot."""
        for step_s in steps_s:
            self.now_ms += step_s * 1_000
            self.state = decode_snapshot(encode_snapshot(self.state))
            for command in islice(
                chain(*Evaluation(self.state, self.settings, self.now_ms).run(self.observe)), commands_max
            ):
                self.accept(**{field.name: value for field, value in command.ListFields()})

    def apply(self, *rules: AlertRule) -> None:
        self.accept(change_alert_rules=validate_change(ChangeAlertRules(rules=rules), self.state, PAGE))
        self.advance(0)

    def silence(self, subject: str, duration_s: int) -> None:
        silence = {"id": subject, "rule": "*cpu*", "subject": subject}
        self.accept(create_silence={"silence": silence, "duration_s": duration_s, "at_unix_ms": self.now_ms})

    def states(self, rule: str = HIGH) -> list[str]:
        evaluation = Evaluation(self.state, self.settings, self.now_ms)
        return [evaluation.status(alert)[0] for alert in ALERTS.sorted_rows(self.state) if alert.rule == rule]

    def deliver(self, error: str = "") -> list[Notification]:
        queued = [message for group in GROUPS.sorted_rows(self.state) for message in group.outbox]
        for each in queued:
            self.accept(
                record_delivery={"channel": each.channel, "rule": each.rule, "index": each.index, "error": error}
            )
        return queued

    def titles(self) -> list[str]:
        return [message.title for message in self.deliver() if message.channel == "slack"]


@pytest.fixture
def notified() -> Fleet:
    fleet = Fleet(w1=90)
    fleet.advance(300, 10)
    assert fleet.titles() == [WARNING]
    return fleet


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.rule)
def test_built_in_rule(case: Case) -> None:
    """Each rule has its documented threshold, duration, severity and channels."""
    fleet = Fleet()
    fleet.values = {case.subject: {**dict(case.others), case.metric: case.bad}}
    if case.minutes:
        fleet.advance(0, round(case.minutes * 60) - 1)
        assert fleet.states(case.rule) == ["pending"]
    fleet.advance(1)
    assert fleet.states(case.rule) == ["firing"]
    fleet.advance(10)
    assert [(each.channel, each.severity) for each in fleet.deliver()] == [(to, case.severity) for to in case.channels]
    fleet.values[case.subject][case.metric] = case.good
    fleet.advance(300)
    assert fleet.titles() == [f"RESOLVED: {case.rule}"]
    assert not GROUPS.of(fleet.state)


def test_reloading_unchanged_rules_keeps_timers(notified: Fleet) -> None:
    """After a reload at minute four, a pending alert fires at minute five and a firing one stays firing."""
    notified.set_cpu(w1=90, w2=90)
    notified.advance(240)
    notified.apply(*BUILT_IN.values())
    notified.advance(59)
    assert (notified.states(), notified.titles()) == (["firing", "pending"], [])
    notified.advance(1)
    assert notified.states() == ["firing", "firing"]


def test_a_changed_condition_restarts_only_the_wait(notified: Fleet) -> None:
    """Time under the old condition does not count, and a firing alert does not flap."""
    notified.set_cpu(w1=90, w2=90)
    notified.advance(240)
    notified.apply(AlertRule(name=HIGH, condition="cpu_percent > 89", duration_s=300, channels=["slack"]))
    notified.advance(299)
    assert notified.states() == ["firing", "pending"]
    assert [(each.channel, each.title) for each in notified.deliver()] == [("email", RESOLVED)]


def test_an_interruption_restarts_the_wait() -> None:
    """A pending alert that clears sends nothing."""
    fleet = Fleet(w1=90)
    fleet.advance(290)
    fleet.set_cpu(w1=10)
    fleet.set_cpu(w1=90)
    fleet.advance(290)
    assert (fleet.states(), fleet.titles()) == (["pending"], [])


def test_a_resolved_message_outlasts_an_outage(notified: Fleet) -> None:
    """An alert that clears while its channel is down is reported after recovery."""
    notified.advance(300)
    notified.set_cpu(w1=10)
    notified.deliver(error="connection refused")
    notified.advance(30 * 86_400)
    assert notified.titles() == [RESOLVED]


def test_the_alert_of_a_silent_worker_fires_until_it_is_removed(notified: Fleet) -> None:
    """A pending alert is dropped, and a firing one sends reminders."""
    notified.set_cpu(w1=90, w2=90)
    notified.values = {}
    notified.advance(100, 299)
    assert (notified.states(), notified.titles()) == (["firing", "pending"], [])
    notified.advance(14_400)
    assert notified.states() == ["firing"]
    assert notified.deliver()[0].body.endswith("no data now")
    notified.accept(expire_node={"node_id": "w1"})
    notified.advance(10)
    assert notified.states() == ["firing"]
    notified.accept(remove_node={"node_id": "w1"})
    notified.advance(10)
    assert notified.deliver()[0].body == "node/w1: resolved (the worker was removed)"


def test_an_alert_ends_when_its_sources_have_nothing_to_measure() -> None:
    """An idle pool has no error rate, and must not page for ever."""
    fleet = Fleet()
    fleet.values = {"pool/gpt": {"error_rate": 100}}
    fleet.advance(0, 300, 10)
    assert fleet.titles() == ["CRITICAL: error_rate_spike (1 firing)"]
    fleet.values = {"pool/gpt": {}}
    fleet.advance(10, 299)
    assert not fleet.titles()
    fleet.advance(1)
    assert fleet.deliver()[0].body == "pool/gpt: resolved (no activity for 5 minutes)"


def test_a_flapping_rule_is_one_incident() -> None:
    """It is resolved no earlier than group_interval_s after the page, and a new incident is not delayed."""
    fleet, titles = Fleet(), []
    fleet.apply(AlertRule(name="flaps", condition="cpu_percent > 50", channels=["slack"]))
    for percent in [60, 10] * 5:
        fleet.set_cpu(w1=percent)
        fleet.advance(10, 10)
        titles += fleet.titles()
    assert titles == ["WARNING: flaps (1 firing)"]
    fleet.advance(110)
    assert fleet.titles() == ["RESOLVED: flaps"]
    fleet.set_cpu(w1=60)
    fleet.advance(10)
    assert fleet.titles() == ["WARNING: flaps (1 firing)"]


def test_a_second_outage_does_not_wait_behind_the_first() -> None:
    """It comes first and is marked. A subject that was paged a moment ago cannot do the same by flapping."""
    fleet = Fleet()

    def pages(*pools: str) -> list[Notification]:
        fleet.values = {f"pool/{name}": {"handler_error_rate": 100 * (name in pools)} for name in "abz"}
        fleet.advance(0, 45, 10)
        return [each for each in fleet.deliver() if each.channel == "slack"]

    assert "NEW" not in pages("a", "b")[0].body
    (page,) = pages("b", "z")
    assert page.title == "CRITICAL: tasks_failing (2 firing, 1 new)"
    assert [line.partition(":")[0] for line in page.body.splitlines()[2:]] == ["NEW pool/z", "pool/b", "pool/a"]
    for _ in range(3):
        assert not pages("a", "b") + pages("b", "z")


def test_a_storm_of_new_subjects_is_bounded() -> None:
    """Another pool fails every ten seconds for twenty minutes. Each is reported in the end."""
    fleet, titles = Fleet(), []
    for number in range(120):
        fleet.values[f"pool/p{number}"] = {"handler_error_rate": 100}
        fleet.advance(10)
        titles += fleet.titles()
    assert 6 < len(titles) <= 13
    fleet.advance(300)
    assert "(120 firing" in fleet.titles()[-1]


def test_grouping_and_reminders() -> None:
    """Many workers share one short message, changes are rate limited, and a steady state writes nothing."""
    fleet = Fleet(**{f"w{number}": 90 for number in range(450)})
    fleet.advance(300, 9)
    assert fleet.titles() == []
    fleet.advance(1)
    assert [each.body.splitlines()[-1] for each in fleet.deliver()] == ["and 440 more"] * 2
    fleet.values["node/w0"]["cpu_percent"] = 10
    fleet.advance(299)
    assert fleet.titles() == []
    fleet.advance(1)
    assert fleet.titles() == [f"WARNING: {HIGH} (449 firing)"]
    index = fleet.state.index
    fleet.advance(14_399)
    assert fleet.state.index == index
    fleet.advance(1)
    assert fleet.titles() == [f"WARNING: {HIGH} (449 firing)"]


def test_inhibition_is_per_subject() -> None:
    """A critical alert mutes only its own worker's warning, and only while it fires."""
    fleet = Fleet(w1=99, w2=90)
    fleet.advance(300, 10)
    assert fleet.states() == ["inhibited", "firing"]
    assert fleet.titles() == [f"CRITICAL: {CRITICAL} (1 firing)", WARNING]
    fleet.set_cpu(w1=90, w2=90)
    assert fleet.states() == ["firing", "firing"]


def test_a_silence_expires() -> None:
    """A silenced alert is sent when the silence ends. One that cleared meanwhile is never mentioned."""
    fleet = Fleet(w1=90, w2=99)
    fleet.silence("node/*", 600)
    fleet.advance(300, 299)
    fleet.set_cpu(w1=90, w2=10)
    assert (fleet.states(), fleet.titles()) == (["silenced"], [])
    fleet.advance(1)
    assert fleet.titles() == [WARNING]


def test_a_silenced_alert_still_resolves(notified: Fleet) -> None:
    """A silence stops reminders but leaves no incident open."""
    notified.silence("node/w1", 86_400)
    notified.advance(20_000)
    assert notified.titles() == []
    notified.set_cpu(w1=10)
    assert notified.titles() == [RESOLVED]


def test_disabling_a_rule_resolves_it(notified: Fleet) -> None:
    """The message says that the rule, not the problem, went away."""
    notified.apply(AlertRule(name=HIGH, condition="cpu_percent > 85", disabled=True))
    assert "deleted or disabled" in notified.deliver()[0].body


def test_a_removed_channel_is_forgotten_after_a_day(notified: Fleet) -> None:
    """One leader without the channel loses no message, but the outbox does not stay forever."""
    notified.advance(300)
    notified.settings = AlertSettings()
    notified.set_cpu(w1=10)
    notified.advance(86_399)
    assert GROUPS.of(notified.state)
    notified.advance(1)
    assert not GROUPS.of(notified.state)


@settings(max_examples=examples(25))
@given(st.lists(st.tuples(st.sampled_from([10, 90, 99]), st.integers(0, 6), st.booleans()), max_size=12))
def test_every_incident_is_closed(steps: list[tuple[int, int, bool]]) -> None:
    """Wherever leaders stop and channels fail, each channel's last message about a cleared alert is resolved."""
    fleet, delivered = Fleet(), []
    for cpu_percent, commands_max, is_up in steps:
        fleet.values = {"node/w1": {"cpu_percent": cpu_percent, "host_cpu_percent": 0}}
        fleet.advance(0, 300, 10, commands_max=commands_max)
        delivered += fleet.deliver() if is_up else []
    fleet.set_cpu(w1=10)
    fleet.advance(300)
    last = {(each.channel, each.rule): each.severity for each in delivered + fleet.deliver()}
    assert set(last.values()) <= {"resolved"}
    assert not GROUPS.of(fleet.state)


def test_the_outbox_is_bounded() -> None:
    """An alert that flaps while its channel is down keeps only its latest messages."""
    fleet = Fleet()
    for _ in range(OUTBOX_MAX):
        fleet.set_cpu(w1=90)
        fleet.advance(300, 10)
        fleet.set_cpu(w1=10)
        fleet.advance(300)
    assert fleet.titles() == [WARNING, RESOLVED] * (OUTBOX_MAX // 2)
