"""Rule files, rule validation and channel settings."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
import yaml

from coordinator.api import records
from coordinator.api.conversion import from_proto, to_proto
from coordinator.api.v1.alert_types_pb2 import ChangeAlertRules
from coordinator.common.config.loader import load, render, shared_digest
from coordinator.common.model.errors import ConfigError, InvalidRequest
from coordinator.core.machine.state import State
from coordinator.features.auth.enrolment.worker_config import worker_config
from coordinator.fleet.monitoring.alerts.cli.rule_file import load_rules, to_entry
from coordinator.fleet.monitoring.alerts.rules import BUILT_IN, validate_change
from tools.dev.environment import ROOT
from tools.docs.site.references import alerts
from worker_agent.base.process.environment import without_secrets


def check(directory: Path, text: str) -> ChangeAlertRules:
    (directory / "alerts.yaml").write_text(text)
    return validate_change(ChangeAlertRules(rules=map(to_proto, load_rules(directory / "alerts.yaml"))), State(), ())


def test_listed_rules_can_be_applied(tmp_path: Path) -> None:
    """The built-in rules are valid and survive a round trip through a file."""
    text = yaml.safe_dump({"alerts": [to_entry(from_proto(records.AlertRule, rule)) for rule in BUILT_IN.values()]})
    assert list(check(tmp_path, text).rules) == list(BUILT_IN.values())


def test_the_guide_is_current(tmp_path: Path) -> None:
    """The reference's table matches the built-in rules, and the guide's example is valid."""
    (reference,) = alerts()
    guide = (ROOT / "tools/docs/operate/monitoring.md").read_text()
    for rule in BUILT_IN.values():
        assert (
            "| `{name}` | `{condition}` | {scope} | {duration} | {severity} |".format(
                **to_entry(from_proto(records.AlertRule, rule))
            )
            in reference
        )
    assert check(tmp_path, guide.split('```yaml title="alerts.yaml"')[1].split("```")[0]).rules


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"condition": "1 < cpu_precent"}, r"alerts\[1\].*column 5.*did you mean cpu_percent"),
        ({"condition": "cpu_percent > > 1"}, "column 15"),
        ({"condition": "queue_depth > 1", "scope": "node"}, "no value per node"),
        ({"scope": "zone"}, "use one of cluster"),
        ({"duration": "soon"}, "not a duration"),
        ({"duration": "999999d"}, "at most 7 days"),
        ({"severity": "fatal"}, "use one of info"),
        ({"chanels": []}, "did you mean channels"),
        ({"channels": ["slak"]}, "unknown channel 'slak'"),
        ({"channels": ["slack://hunter2"]}, "must list channel names"),
        ({"channels": "slack://hunter2"}, "must be an array"),
        ({"name": "a", "inhibited_by": []}, "earlier rule"),
        ({"inhibited_by": ["c"]}, "unknown rule 'c'"),
        ({"name": "queue_backlog", "inhibited_by": ["a"]}, "mute each other"),
    ],
)
def test_invalid_rules(tmp_path: Path, fields: dict[str, Any], expected: str) -> None:
    """An error says where it is and what to do, and does not repeat a misplaced URL."""
    first = {"name": "a", "condition": "cpu_percent > 1", "inhibited_by": ["queue_backlog"]}
    with pytest.raises((ConfigError, InvalidRequest)) as raised:
        check(tmp_path, yaml.safe_dump({"alerts": [first, {**first, "name": "b", **fields}]}))
    assert re.search(expected, str(raised.value))
    assert "hunter2" not in str(raised.value)


def test_channel_urls_are_secret(monkeypatch: pytest.MonkeyPatch) -> None:
    """A URL reaches no output, digest, enrolled worker or task handler."""
    variable, digests = "CLUSTER__ALERTS__CHANNELS__OPS__URL", set()
    for url in ("json://a/hunter2", "json://b/hunter2"):
        monkeypatch.setenv(variable, url)
        config = load(ROOT / "cluster.toml")
        assert config.alerts.urls == {"ops": url}
        assert "hunter2" not in repr(config) + render(config) + render(
            worker_config(config, "w1", None), all_secrets=True
        )
        digests.add(shared_digest(config))
    assert len(digests) == 1
    assert variable not in list(without_secrets())
    monkeypatch.setenv(variable, "hunter2")
    with pytest.raises(ConfigError, match="not an Apprise URL") as raised:
        load(ROOT / "cluster.toml")
    assert "hunter2" not in str(raised.value)
