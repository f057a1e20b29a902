"""Find the scaling tables that name a pool which the app lacks. Their instances could only crash. Pure."""

from __future__ import annotations

from collections.abc import Iterable

from coordinator.common.config.sections.scaling import describe_unknown_pool
from coordinator.common.config.settings import ClusterConfig
from coordinator.core.machine.state import State
from coordinator.features.auth.enrolment.machine import ENROLMENTS
from coordinator.fleet.tasks.catalog import INSTANCES, TASKS


def find_unknown_pools(config: ClusterConfig, state: State, pools: Iterable[str]) -> dict[str, str]:
    """Return an error for each of `pools` that is certain not to exist."""
    tasks = TASKS.of(state).values()
    missing = set(pools) - {task.pool for task in tasks}
    errors = {}
    for pool in sorted(missing):
        own = next((each for each in config.provisioners if each.pool == pool), None)
        if own and (own.kind != "local" or own.environment):
            continue  # Its instances may run other code under the same name.
        known_apps = _fully_registered_apps(state)
        app = (own or config.provisioner).app or config.worker.app or min(known_apps, default="")
        if app in known_apps:
            errors[pool] = describe_unknown_pool(pool, app, {task.pool for task in tasks if task.app == app})
    return errors


def _fully_registered_apps(state: State) -> set[str]:
    """Return the apps whose pools are all in the catalog. A worker that is limited to some registers only those."""
    apps = set()
    for instance in INSTANCES.of(state).values():
        node = state.nodes.get(instance.id)
        enrolment = ENROLMENTS.of(state).get(instance.id)
        is_limited = enrolment is not None and bool(enrolment.constraints.pools)
        if node and not node.is_stateless and not is_limited:
            apps.add(instance.app)
    return apps
