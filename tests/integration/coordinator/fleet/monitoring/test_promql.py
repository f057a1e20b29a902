"""Expressions translated to PromQL, checked by Prometheus's own tool."""

from __future__ import annotations

import json
import subprocess
from itertools import product
from pathlib import Path

import pytest

from coordinator.common.metrics.expression import parse
from coordinator.common.metrics.registry import prometheus_name
from tests.support.servers.programs import PROMETHEUS, require_program


@pytest.mark.full
def test_prometheus_selects_the_same_subjects(tmp_path: Path) -> None:
    """Every combination of missing, zero and positive inputs gives the same result in both languages."""
    conditions = (
        "demand > 1 or slots > 1",
        "not (demand > 1 and slots > 1)",
        "not (demand > 1 or slots == 0) or 1 < slots <= 2",
        "demand / slots > 0.8",
        "-demand < -(slots - 1) * 2",
        "avg(demand, 1m) != max(slots, 30s)",
    )
    pools = {f"{a}-{b}": {"demand": a, "slots": b} for a, b in product((None, 0, 2, 5), repeat=2)}
    series = [
        {"series": f'{prometheus_name(name, "pool")}{{pool="{pool}",instance="m1"}}', "values": str(value)}
        for pool, values in pools.items()
        for name, value in values.items()
        if value is not None
    ]
    checks = [
        {
            "expr": f"count by (pool) ({each.to_promql('pool')})",
            "exp_samples": [
                {"labels": f'{{pool="{pool}"}}', "value": 1} for pool in pools if each.evaluate(pools[pool])
            ],
        }
        for each in map(parse, conditions)
    ]
    path = tmp_path / "test.yml"
    path.write_text(json.dumps({"tests": [{"interval": "1m", "input_series": series, "promql_expr_test": checks}]}))
    subprocess.run([require_program(PROMETHEUS).with_name("promtool"), "test", "rules", path], check=True)
