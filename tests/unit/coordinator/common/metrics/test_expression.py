"""The expression language: results, missing data, errors, and agreement with Prometheus."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordinator.common.metrics.expression import check_expression, parse
from coordinator.common.model.errors import InvalidRequest


@pytest.mark.parametrize(
    ("text", "threshold"),
    [
        ("gpt_response_time > 5000", 5_000),
        ("gpt_response_time > 1.5s", 1_500),
        ("500 < gpt_tokens_per_min", 500),
        ("queue_depth_gpt > 20", 20),
        ("memory_percent > 90", 90),
        ("swap_usage > 50", 50),
        ("gc_frequency > 10/min", 10),
        ("cpu_percent > 95", 95),
        ("load_avg > cpu_cores * 2", 8),
        ("context_switches > 50000/sec", 50_000),
        ("network_latency > 200ms", 200),
        ("packet_loss > 1%", 1),
        ("bandwidth_utilization > 90%", 90),
        ("disk_queue_depth > 10", 10),
        ("disk_utilization > 90%", 90),
        ("io_wait > 20%", 20),
        ("request_rate > 120/min", 2),
        ("memory_bytes > 2GiB", 2 << 30),
        ("certificate_days_left > 36h", 1.5),
        (" -demand <\n -8/cpu_cores", 2),
    ],
)
def test_thresholds_convert_to_the_unit_of_the_metric(text: str, threshold: float) -> None:
    condition = parse(text, "pool")
    values = threshold, threshold + 0.01, None
    assert [condition.evaluate({condition.metrics[0]: each, "cpu_cores": 4}) for each in values] == [False, True, None]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("demand > 1 or cpu_percent > 1", True),
        ("demand > 9 or cpu_percent > 1", None),
        ("demand > 1 and cpu_percent > 1", None),
        ("demand > 9 and cpu_percent > 1", False),
        ("not cpu_percent > 1", None),
        ("not (demand > 9 and cpu_percent > 1)", True),
        ("not 1 < demand < 3", True),
        ("demand / slots > 1", None),
        ("avg(cpu_percent, 1m) < 30", None),
    ],
)
def test_missing_data_is_neither_true_nor_false(text: str, expected: bool | None) -> None:
    assert parse(text).evaluate({"demand": 5, "slots": 0}) is expected


@pytest.mark.parametrize(
    ("text", "column", "message"),
    [
        ("", 1, "syntax error"),
        ("cpu_percent >", 14, "syntax error"),
        ("  error_rate > 5% or cpu_precent > 1", 22, "did you mean cpu_percent"),
        ("cpu_percent", 1, "expected a comparison"),
        ("1 > 0", 1, "no metric"),
        ("cpu_percent > 5s", 15, "unit 's' does not fit; use %"),
        ("demand > slots * 80%", 18, "write 0.8"),
        ("demand > 1 && slots > 1", 12, "unexpected '&'"),
        ("demand > 9 ** 9", 10, "expected a number"),
        ("demand.real > 1", 1, "expected a number"),
        ("demand > True", 10, "expected a number"),
        ("demand > 1e999", 10, "too large"),
        ("avg(demand, 1e308d) > 1", 13, "too large"),
        ("demand / 0 > 1", 10, "division by zero"),
        ("avg(demand, 1h) > 1", 13, "from 1s to 15m"),
        ("avg(demand, 5) > 1", 13, "from 1s to 15m"),
        ("rate(demand, 5m) > 1", 1, "avg, min or max"),
        ("shards_unavailable > 0", 1, "no value per pool"),
        ("-" * 500, 401, "too long"),
    ],
)
def test_errors_have_a_position(text: str, column: int, message: str) -> None:
    with pytest.raises(InvalidRequest, match=f"at column {column}: .*{message}"):
        parse(text, "pool")


@given(st.lists(st.sampled_from([*"()<>-+*/,.% 01e", "demand", "avg", "5m", " not ", " or ", " in ", "demand > 1"])))
def test_any_text_is_refused_or_can_be_evaluated(tokens: list[str]) -> None:
    if not check_expression(text := "".join(tokens)):
        assert parse(text).evaluate({"demand": 0}) in (True, False, None)
