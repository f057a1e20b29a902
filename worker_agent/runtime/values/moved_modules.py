"""The names under which journals know our modules that have moved. Pure.

A journal stores a step's result or exception with the module of its class. That name never changes, so that a task can
continue on a newer worker and, during a rolling upgrade, on an older one. Add a line here when you move a class that
an app can get hold of.
"""

from functools import cache

_APPS = ("connections", "deployments", "residents", "schedules", "secrets", "threads", "users")

STORED_NAMES = {
    **{f"coordinator.apps.{name}": f"coordinator.features.{name}" for name in _APPS},
    "worker_agent.cluster.cron": "worker_agent.cron",
    "worker_agent.common.conversation.history": "coordinator.features.threads.history",
    "worker_agent.common.model_errors": "worker_agent.runtime.llm.errors",
    "worker_agent.common.protocol": "worker_agent.protocol",
    "worker_agent.common.sandbox": "worker_agent.sandbox",
}
"""The stored name of each module or package, by its current name."""
_CURRENT_NAMES = {stored: current for current, stored in STORED_NAMES.items()}


@cache
def stored_module_name(current: str) -> str:
    """Return the name to store for a module."""
    return _replace_prefix(current, STORED_NAMES)


def current_module_name(stored: str) -> str:
    """Undo `stored_module_name`."""
    return _replace_prefix(stored, _CURRENT_NAMES)


def _replace_prefix(module: str, replacements: dict[str, str]) -> str:
    dotted = f"{module}."
    prefixes = [prefix for prefix in replacements if dotted.startswith(f"{prefix}.")]
    if not prefixes:
        return module
    longest = max(prefixes, key=len)
    return replacements[longest] + module.removeprefix(longest)
