"""Run worker_agent/testing/model_check.py in a process of its own, for `clusterctl` or for a handler process."""

from __future__ import annotations

import json
import subprocess
import sys
from dataclasses import asdict, dataclass

from coordinator.common.config.sdk import LlmSettings
from coordinator.common.model.errors import ConfigError


@dataclass(frozen=True, kw_only=True)
class ModelCheckJob:
    """The input of that process. It also inherits its parent's variables."""

    llm: LlmSettings
    models: list[str]
    """Empty for `llm.model` and `llm.fallback`."""


def run_model_check(job: ModelCheckJob) -> str:
    """Return a JSON list of findings. Blocks, and raises ConfigError."""
    command = [sys.executable, "-P", "-m", "worker_agent.testing.model_check"]
    done = subprocess.run(command, input=json.dumps(asdict(job)), stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode:
        raise ConfigError([f"the check ended with status {done.returncode}; see the output above, or the worker's log"])
    return done.stdout
