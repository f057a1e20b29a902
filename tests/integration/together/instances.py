"""Run an app on three machines and an autoscaled instance, and repeat a scenario until each has had its turn."""

from __future__ import annotations

import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

from coordinator.client import TaskHandle, connect
from tests.integration.coordinator.apps.deployments.fleet import Deploying, Fleet
from tests.support.waiting import WAIT_S, wait_until

POOL = "default"
INSTANCES = 4
"""The three machines' workers, and one that the autoscaler has started."""
USERS_AT_ONCE = 8
ONE_SLOT = f"\napp.pool({POOL!r}, slots=1)\n"
"""Is added to the app, so that a few users reach every instance."""


def start(fleet: Fleet, *, source: str, model_url: str) -> None:
    """Deploy an app from the first machine, join the others, and wait for the autoscaled instance."""
    first, *others = fleet.hosts
    (first.current / "my_agent.py").write_text(source + ONE_SLOT)
    variables = {"OPENAI_API_KEY": "sk-example", "OPENAI_BASE_URL": model_url}
    (first.current / ".env").write_text("".join(f"{name}={value}\n" for name, value in variables.items()))
    with patch.dict(os.environ, variables):
        first.boot("--app", "my_agent:app")
    first.wait_serving(2 * WAIT_S)
    Deploying(first, "--env-file", ".env").finish(timeout_s=2 * WAIT_S)

    fleet.client = connect(config=first.config)
    token, addresses = fleet.client.join_tokens.create(role="master", uses=len(others))
    for host in others:
        host.boot("--join", addresses, "--token", token.encode())
    for host in others:
        host.wait_serving(2 * WAIT_S)
    fleet.apply(f"[scaling.pools.{POOL}]\ninstances_min = {INSTANCES}\ninstances_max = {INSTANCES}\n")
    fleet.wait_replicated()
    wait_until(lambda: len(fleet.instances("serving", POOL)) == INSTANCES, "the instance serves")


def run_on_every_instance[User](
    fleet: Fleet, scenario: Callable[[User], TaskHandle], *, new_user: Callable[[Fleet], User]
) -> None:
    """Repeat a scenario with new users, until each instance has run the turn that it returns."""
    missing = fleet.instances("serving", POOL)

    def have_all_run() -> bool:
        users = [new_user(fleet) for _ in range(USERS_AT_ONCE)]
        with ThreadPoolExecutor(USERS_AT_ONCE) as executor:
            for turn in executor.map(scenario, users):
                missing.discard(turn.get().attempts[-1].instance_id)
        return not missing

    wait_until(have_all_run, f"every instance has run {scenario.__name__}")
