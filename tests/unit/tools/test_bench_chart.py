"""The chart of the benchmark results."""

from tools.benchmarks import chart
from tools.benchmarks.main import benchmarks
from tools.benchmarks.result import OURS, Result


def test_the_committed_chart_shows_the_committed_data() -> None:
    """After editing ratios.json, run `python -m tools.benchmarks.chart`."""
    rows = chart.load()
    assert chart.CHART.read_text() == chart.draw(rows)
    assert {row.benchmark for row in rows} <= benchmarks().keys()


def test_a_row_takes_both_values_from_one_run_and_the_best_variant_of_the_peer() -> None:
    """A run without the peer changes nothing, and a longer time is a loss."""
    row = chart.Row("lateness", "cron", "lateness_ms", {"jobs": 1}, "peer", {}, None, None)
    values = {OURS: 8, "peer-a": 4, "peer-b": 2, "peerless": 1}
    results = [Result("cron", system, "lateness_ms", value, "ms", {"jobs": 1}) for system, value in values.items()]
    assert not chart.update(row, results[:1])
    assert "lateness" not in chart.draw([row])
    assert chart.update(row, results)
    assert row.advantage == 0.25
    assert f'stroke="{chart.LOSS}"' in chart.draw([row])
