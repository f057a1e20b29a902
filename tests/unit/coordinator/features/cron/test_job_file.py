"""Job files with ambiguous content are rejected."""

from pathlib import Path

import pytest

from coordinator.common.model.errors import ConfigError
from coordinator.features.cron.cli.job_file import load_jobs

JOB = "id: a, schedule: '@daily', command: [date]"


@pytest.mark.parametrize(
    ("suffix", "text", "error"),
    [
        ("yaml", f"jobs: [{{{JOB}}}]\njobs: []", "line 2: duplicate key 'jobs' .first on line 1"),
        ("yaml", f"{{{JOB}, environment: {{A: x, 'A': y}}}}", "duplicate key 'A'"),
        ("yaml", "jobs: []\n---\njobs: []", "single document"),
        ("yaml", f"{{{JOB}, timeout_s: 0600}}", "octal"),
        ("yaml", f"{{{JOB}, timeout_s: 1:30}}", "base-60"),
        ("yaml", f"{{{JOB}, priority: p1, priority_class: 2}}", "priority_class"),
        ("json", '{"jobs": [], "jobs": []}', "duplicate key 'jobs'"),
        ("toml", "jobs = []\njobs = []", "overwrite"),
    ],
)
def test_ambiguous_input_is_rejected(tmp_path: Path, suffix: str, text: str, error: str) -> None:
    """No value is silently dropped or reinterpreted."""
    path = tmp_path / f"jobs.{suffix}"
    path.write_text(text)
    with pytest.raises(ConfigError, match=error):
        load_jobs(path)


def test_a_merged_key_can_be_overridden(tmp_path: Path) -> None:
    """YAML merge keys are not duplicates."""
    path = tmp_path / "jobs.yaml"
    path.write_text(f"- &base {{{JOB}}}\n- {{<<: *base, id: b}}")
    assert [job.id for job in load_jobs(path).jobs] == ["a", "b"]
