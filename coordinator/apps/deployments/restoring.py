"""What a restored machine takes from the releases in its backup. Pure."""

from __future__ import annotations

from dataclasses import replace

from coordinator.apps.deployments.environment import read_llm
from coordinator.apps.deployments.machine import current_release, history_of
from coordinator.common.config.sdk import LlmSettings
from coordinator.core.machine.state import State


def deployed_llm(state: State, app: str, *, saved: LlmSettings) -> LlmSettings | None:
    """Return the [llm] of an app's current release, if it has one. The master's, `saved`, is as old as its process."""
    release = current_release(history_of(state, app))
    if not release.llm:
        return None
    deployed = read_llm(release.llm)
    if deployed.base_url != saved.base_url:  # The saved key is for another server.
        return deployed
    return replace(deployed, api_key=saved.api_key, api_key_file=saved.api_key_file)
