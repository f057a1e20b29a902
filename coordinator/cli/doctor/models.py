"""Check model providers. The work is done by worker_agent/testing/model_check.py, in a process of its own."""

from __future__ import annotations

import json
import subprocess
import sys
from dataclasses import asdict, dataclass

from coordinator.cli.doctor.checks import Finding
from coordinator.common.model.extras import check_extra
from coordinator.common.rpc.locator import ClusterLocator


@dataclass(frozen=True)
class ModelCheckJob:
    """What the command passes to that process."""

    locator: ClusterLocator
    models: list[str]
    """Empty for `llm.model` and `llm.fallback`."""


def check_models(job: ModelCheckJob) -> list[Finding]:
    """Return the findings for a job's models. Raises ConfigError."""
    check_extra("worker", "checking a model")
    job.locator.load_config()  # So that a mistake in it gets the usual message.
    command = [sys.executable, "-P", "-m", "worker_agent.testing.model_check"]
    given = json.dumps(asdict(job), default=str)
    done = subprocess.run(command, input=given, stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode:
        return [Finding("models", "failed", f"the check ended with status {done.returncode}; see its output above")]
    return [Finding(**each) for each in json.loads(done.stdout)]
