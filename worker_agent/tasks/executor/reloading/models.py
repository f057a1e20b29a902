"""Test the models whose settings a new release changes. runtime/llm/trial.py is the handler process's side."""

from __future__ import annotations

import json

from coordinator.common.config.sdk import LlmSettings
from coordinator.common.model.errors import ConfigError
from coordinator.common.runtime.sources import RELEASE_VARIABLE
from worker_agent.common.protocol.commands import CallChangedModels, ModelVerdict
from worker_agent.tasks.executor.environment import AppEnvironment
from worker_agent.tasks.executor.processes.process import HandlerProcess


async def call_changed_models(
    process: HandlerProcess, serving: AppEnvironment | None, *, serves_all_pools: bool
) -> list[ModelVerdict]:
    """Make a new release's trial process call each model whose settings differ from the `serving` version's.

    Return a verdict for each model. Raises ConfigError if a call is rejected.
    """
    old = serving.variables if serving else {}
    new = process.environment.variables
    names = {*old, *new} - {RELEASE_VARIABLE}
    command = CallChangedModels(
        previous_llm=serving.sdk.llm if serving else LlmSettings(),
        previous_variables={name: old.get(name, "") for name in names if old.get(name) != new.get(name)},
        serves_all_pools=serves_all_pools,
        is_model_named="model" in json.loads(process.environment.deployment.release.llm or "{}"),
    )
    verdicts = await process.request(command)
    rejections = [f"model {each.model}: {each.problem}" for each in verdicts if each.is_rejected]
    if rejections:
        raise ConfigError(rejections)
    return verdicts
