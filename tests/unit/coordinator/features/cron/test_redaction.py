"""Job secrets stay out of errors, reprs and the settings digest."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.common.config.loader import shared_digest, validate
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.cron import REDACTED, CronJobSpec
from coordinator.common.model.errors import ConfigError
from coordinator.features.cron.cli.job_file import load_jobs


def config_with_secret(value: str) -> ClusterConfig:
    """Return a configuration whose only job has one environment variable."""
    job = CronJobSpec(id="job", schedule="@daily", command=("true",), environment=(("KEY", value),))
    return ClusterConfig(cron=replace(ClusterConfig().cron, jobs=(job,)))


@pytest.mark.parametrize(
    "line",
    [
        'environment: {KEY: "hunter2}',
        "environment: {KEY: *hunter2 }",
        "environment: {KEY: !hunter2 }",
        "environment: {KEY: hunter2, PORT: 1}",
        "environment: [KEY=hunter2]",
        "environment: {KEY=hunter2}",
        'environment: {KEY=hunter2: ""}',
        "enviroment: {KEY: hunter2}",
        "environment: {KEY: hunter2}\nsecret_files: {KEY: /key}",
    ],
)
def test_job_file_errors_quote_no_secret(tmp_path: Path, line: str) -> None:
    """Syntax, type and validation errors do not repeat the value."""
    path = tmp_path / "job.yaml"
    path.write_text(f'id: job\nschedule: "@daily"\ncommand: [id]\n{line}\n')
    with pytest.raises(ConfigError) as error:
        load_jobs(path)
    assert "hunter2" not in str(error.value)


def test_digest_and_repr_do_not_depend_on_values() -> None:
    """A reader cannot confirm a guess with the digest, and logging a job reveals nothing."""
    first, second = config_with_secret("first"), config_with_secret("second")
    assert (shared_digest(first), repr(first)) == (shared_digest(second), repr(second))


def test_marker_is_rejected_in_the_configuration() -> None:
    """A redacted definition pasted into cluster.toml is not stored."""
    with pytest.raises(ConfigError, match="set the real value"):
        validate(config_with_secret(REDACTED))
