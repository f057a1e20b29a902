"""The static list of features. See "How to add a feature" in README.md.

A feature is one package that contributes a part to each layer it needs. Parts are named as "module:attribute" and
imported on first use. Core packages therefore have no import of a feature, and a process loads only the layers that it
runs. Keep this module free of project imports: `clusterctl --help` reads it.
"""

from __future__ import annotations

from importlib import import_module
from typing import Any, Literal, NamedTuple


class CliCommand(NamedTuple):
    """A top-level `clusterctl` command or group."""

    name: str
    target: str
    """The click command, as "module:attribute"."""
    summary: str
    """Its line in `clusterctl --help`."""


class Feature(NamedTuple):
    """Where the parts of one feature are. Every part is optional."""

    name: str
    machine: str = ""
    """A `MachinePart`: replicated tables and command handlers."""
    control: str = ""
    """A `ControlPart`: controllers that run on the leader."""
    server: str = ""
    """A `ServerPart`: gRPC services, metrics and status."""
    roles: str = ""
    """A mapping from full gRPC method name to the roles that may call it."""
    commands: tuple[CliCommand, ...] = ()
    event_kinds: tuple[str, ...] = ()
    """The kinds that the feature writes to the event log."""


FEATURES: tuple[Feature, ...] = (
    Feature(
        "cron",
        machine="coordinator.cron.machine.part:PART",
        control="coordinator.cron.control:PART",
        server="coordinator.cron.server:PART",
        roles="coordinator.cron.roles:ROLES",
        commands=(CliCommand("cron", "coordinator.cron.cli.commands:cron", "Manage cron jobs and their launches."),),
        event_kinds=("cron", "launch"),
    ),
    Feature(
        "alerts",
        machine="coordinator.alerts.machine:PART",
        server="coordinator.alerts.server:PART",
        roles="coordinator.alerts.roles:ROLES",
        commands=(
            CliCommand(
                "alerts", "coordinator.alerts.cli.commands:alerts", "List and silence alerts, and manage their rules."
            ),
        ),
        event_kinds=("alert",),
    ),
    Feature(
        "balancing",
        commands=(
            CliCommand(
                "health",
                "coordinator.balancing.cli.health:health",
                "Show the health checks of all workers, or of NODE.",
            ),
        ),
    ),
    Feature(
        "tokens",
        machine="coordinator.tokens.machine:PART",
        server="coordinator.tokens.server:PART",
        roles="coordinator.tokens.roles:ROLES",
        commands=(
            CliCommand(
                "tokens",
                "coordinator.tokens.cli.commands:tokens",
                "Create, list or revoke bearer tokens for HTTP callers.",
            ),
        ),
        event_kinds=("token",),
    ),
    Feature(
        "enrolment",
        machine="coordinator.enrolment.machine:PART",
        server="coordinator.enrolment.server:PART",
        roles="coordinator.enrolment.roles:ROLES",
        commands=(
            CliCommand(
                "join-tokens",
                "coordinator.enrolment.cli.commands:join_tokens",
                "Create, list or revoke tokens that admit new workers.",
            ),
        ),
    ),
    Feature(
        "access",
        machine="coordinator.access.machine:PART",
        server="coordinator.access.server:PART",
        roles="coordinator.access.roles:ROLES",
        commands=(
            CliCommand(
                "audit", "coordinator.access.cli.commands:audit", "Show administrative changes and refused calls."
            ),
        ),
        event_kinds=("certificate",),
    ),
    Feature(
        "provisioning",
        machine="coordinator.provisioning.machine:PART",
        server="coordinator.provisioning.server:PART",
        roles="coordinator.provisioning.roles:ROLES",
        commands=(
            CliCommand(
                "instances",
                "coordinator.provisioning.cli.commands:instances",
                "List or replace the instances that the autoscaler started.",
            ),
        ),
        event_kinds=("instance",),
    ),
    Feature(
        "tasks",
        machine="coordinator.tasks.catalog:PART",
        server="coordinator.tasks.server:PART",
        roles="coordinator.tasks.roles:ROLES",
        commands=(
            CliCommand("tasks", "coordinator.tasks.cli.tasks:tasks", "Submit, inspect and cancel tasks."),
            CliCommand(
                "queues", "coordinator.tasks.cli.queues:queues", "Inspect task queues, and replay or drop dead letters."
            ),
            CliCommand("pools", "coordinator.tasks.cli.pools:pools", "Inspect task pools and their instances."),
        ),
        event_kinds=("app",),
    ),
    Feature(
        "autoscaling",
        machine="coordinator.autoscaling.machine:PART",
        server="coordinator.autoscaling.server:PART",
        roles="coordinator.autoscaling.roles:ROLES",
        commands=(
            CliCommand(
                "scale",
                "coordinator.autoscaling.cli.commands:scale",
                "Inspect, control or simulate the autoscaling of pools.",
            ),
        ),
        event_kinds=("scale",),
    ),
    Feature(
        "bottlenecks",
        machine="coordinator.bottlenecks.machine:PART",
        server="coordinator.bottlenecks.server:PART",
        roles="coordinator.bottlenecks.roles:ROLES",
        commands=(
            CliCommand(
                "bottlenecks",
                "coordinator.bottlenecks.cli.commands:bottlenecks",
                "Show bottlenecks, their evidence and the actions taken.",
            ),
        ),
        event_kinds=("bottleneck", "remediation"),
    ),
    Feature(
        "monitoring",
        server="coordinator.monitoring.server:PART",
        roles="coordinator.monitoring.roles:ROLES",
        commands=(
            CliCommand(
                "metrics", "coordinator.monitoring.cli.metrics:metrics", "Show current metrics and their history."
            ),
            CliCommand(
                "capacity",
                "coordinator.monitoring.cli.capacity:capacity",
                "Show capacity levels, and plan for more users.",
            ),
        ),
    ),
    Feature(
        "quotas",
        machine="coordinator.quotas.machine:PART",
        server="coordinator.quotas.server:PART",
        roles="coordinator.quotas.roles:ROLES",
        commands=(
            CliCommand(
                "quota", "coordinator.quotas.cli.commands:quota", "Show or change quotas, and list the heaviest users."
            ),
        ),
        event_kinds=("quota",),
    ),
    Feature("ui", commands=(CliCommand("ui", "coordinator.ui.command:ui", "Serve the web dashboard until Ctrl-C."),)),
    Feature(
        "windows",
        commands=(
            CliCommand(
                "service",
                "coordinator.windows.cli.commands:service",
                "Install and control Windows services on this machine.",
            ),
        ),
    ),
    Feature(
        "edge",
        commands=(
            CliCommand(
                "lb",
                "coordinator.edge.cli.commands:lb",
                "Configure nginx, HAProxy, Traefik or IIS ARR for the HTTP gateways.",
            ),
        ),
    ),
)


def resolve(target: str) -> Any:
    """Import and return the object named by "module:attribute"."""
    module, _, attribute = target.partition(":")
    return getattr(import_module(module), attribute)


def load_parts(layer: Literal["machine", "control", "server", "roles"]) -> tuple[Any, ...]:
    """Import every feature's part for one layer, in list order."""
    return tuple(resolve(target) for feature in FEATURES if (target := getattr(feature, layer)))
