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
    """Its line in `clusterctl --help`. Add the name to a section in `coordinator.cli.main.SECTIONS`."""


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
        machine="coordinator.features.cron.machine.part:PART",
        control="coordinator.features.cron.control:PART",
        server="coordinator.features.cron.server:PART",
        roles="coordinator.features.cron.roles:ROLES",
        commands=(
            CliCommand("cron", "coordinator.features.cron.cli.commands:cron", "Manage cron jobs and their launches."),
        ),
        event_kinds=("cron", "launch"),
    ),
    Feature(
        "alerts",
        machine="coordinator.fleet.monitoring.alerts.machine:PART",
        server="coordinator.fleet.monitoring.alerts.server:PART",
        roles="coordinator.fleet.monitoring.alerts.roles:ROLES",
        commands=(
            CliCommand(
                "alerts",
                "coordinator.fleet.monitoring.alerts.cli.commands:alerts",
                "List and silence alerts, and manage their rules.",
            ),
        ),
        event_kinds=("alert",),
    ),
    Feature(
        "tokens",
        machine="coordinator.features.auth.tokens.machine:PART",
        server="coordinator.features.auth.tokens.server:PART",
        roles="coordinator.features.auth.tokens.roles:ROLES",
        commands=(
            CliCommand(
                "tokens",
                "coordinator.features.auth.tokens.cli.commands:tokens",
                "Create, list or revoke bearer tokens for HTTP callers.",
            ),
        ),
        event_kinds=("token",),
    ),
    Feature(
        "enrolment",
        machine="coordinator.features.auth.enrolment.machine:PART",
        server="coordinator.features.auth.enrolment.server:PART",
        roles="coordinator.features.auth.enrolment.roles:ROLES",
    ),
    Feature(
        "access",
        machine="coordinator.features.auth.access.machine:PART",
        server="coordinator.features.auth.access.server:PART",
        roles="coordinator.features.auth.access.roles:ROLES",
        event_kinds=("certificate",),
    ),
    Feature(
        "keys",
        machine="coordinator.features.auth.keys.machine:PART",
        server="coordinator.features.auth.keys.server:PART",
        roles="coordinator.features.auth.keys.roles:ROLES",
    ),
    Feature(
        "provisioning",
        machine="coordinator.fleet.scaling.provisioning.machine:PART",
        server="coordinator.fleet.scaling.provisioning.server:PART",
        roles="coordinator.fleet.scaling.provisioning.roles:ROLES",
        event_kinds=("instance",),
    ),
    Feature(
        "blobs",
        roles="coordinator.features.blobs.roles:ROLES",
        commands=(
            CliCommand(
                "blobs", "coordinator.features.blobs.cli.commands:blobs", "Upload, download and list a user's files."
            ),
        ),
    ),
    Feature(
        "tasks",
        machine="coordinator.fleet.tasks.catalog:PART",
        server="coordinator.fleet.tasks.server:PART",
        roles="coordinator.fleet.tasks.roles:ROLES",
        commands=(
            CliCommand("tasks", "coordinator.fleet.tasks.cli.tasks:tasks", "Submit, inspect and cancel tasks."),
            CliCommand("run", "coordinator.fleet.tasks.cli.run:run", "Run one task in the foreground."),
            CliCommand(
                "replay", "coordinator.fleet.tasks.cli.run:replay", "Replay a task of the cluster in the foreground."
            ),
            CliCommand(
                "queues",
                "coordinator.fleet.tasks.cli.queues:queues",
                "Inspect task queues, and run dead letters again or drop them.",
            ),
            CliCommand("pools", "coordinator.fleet.tasks.cli.pools:pools", "Inspect task pools and their instances."),
        ),
        event_kinds=("app",),
    ),
    Feature(
        "deployments",
        machine="coordinator.apps.deployments.machine:PART",
        server="coordinator.apps.deployments.server:PART",
        roles="coordinator.apps.deployments.roles:ROLES",
        commands=(
            CliCommand(
                "deploy",
                "coordinator.apps.deployments.cli.command:deploy",
                "Deploy the app to every instance, without an outage.",
            ),
            CliCommand(
                "releases",
                "coordinator.apps.deployments.cli.releases:releases",
                "List, roll back, reload or remove the app's releases.",
            ),
            CliCommand(
                "env",
                "coordinator.apps.deployments.cli.env:env",
                "Set, unset or list the app's variables, such as API keys.",
            ),
        ),
    ),
    Feature(
        "threads",
        commands=(
            CliCommand(
                "channels",
                "coordinator.apps.threads.cli.channels:channels",
                "Link a user's addresses, such as a Telegram account.",
            ),
            CliCommand("chat", "coordinator.apps.threads.cli.chat:chat", "Talk to an agent in the terminal."),
            CliCommand(
                "threads",
                "coordinator.apps.threads.cli.commands:threads",
                "Read and manage a user's conversations.",
            ),
        ),
    ),
    Feature(
        "residents",
        commands=(
            CliCommand(
                "residents", "coordinator.apps.residents.cli:residents", "Inspect and repair resident programs."
            ),
        ),
    ),
    Feature(
        "secrets",
        commands=(
            CliCommand("secrets", "coordinator.apps.secrets.cli:secrets", "Store a user's passwords and tokens."),
        ),
    ),
    Feature(
        "connections",
        commands=(
            CliCommand(
                "connections", "coordinator.apps.connections.cli:connections", "List a user's outside accounts."
            ),
        ),
    ),
    Feature(
        "schedules",
        control="coordinator.apps.schedules.loop_jobs:PART",
        roles="coordinator.apps.schedules.roles:ROLES",
        commands=(
            CliCommand(
                "schedules",
                "coordinator.apps.schedules.cli.commands:schedules",
                "Run tasks for a user at given times.",
            ),
        ),
    ),
    Feature(
        "users",
        roles="coordinator.apps.users.roles:ROLES",
        commands=(
            CliCommand(
                "users",
                "coordinator.apps.users.cli.restore:users",
                "Show, suspend, export, import or erase one user.",
            ),
        ),
    ),
    Feature(
        "backups", server="coordinator.features.backups.server:PART", roles="coordinator.features.backups.roles:ROLES"
    ),
    Feature(
        "policy",
        machine="coordinator.features.policy.machine:PART",
        server="coordinator.features.policy.server:PART",
        roles="coordinator.features.policy.roles:ROLES",
        event_kinds=("config",),
    ),
    Feature(
        "autoscaling",
        machine="coordinator.fleet.scaling.autoscaling.machine:PART",
        server="coordinator.fleet.scaling.autoscaling.server:PART",
        roles="coordinator.fleet.scaling.autoscaling.roles:ROLES",
        commands=(
            CliCommand(
                "scale",
                "coordinator.fleet.scaling.autoscaling.cli.commands:scale",
                "Control the autoscaling of pools, and roll or replace instances.",
            ),
        ),
        event_kinds=("scale",),
    ),
    Feature(
        "shard_scaling",
        machine="coordinator.fleet.scaling.autoscaling.shard_workers.machine:PART",
        server="coordinator.fleet.scaling.autoscaling.shard_workers.leader:PART",
    ),
    Feature(
        "bottlenecks",
        machine="coordinator.fleet.scaling.bottlenecks.machine:PART",
        server="coordinator.fleet.scaling.bottlenecks.server:PART",
        roles="coordinator.fleet.scaling.bottlenecks.roles:ROLES",
        commands=(
            CliCommand(
                "bottlenecks",
                "coordinator.fleet.scaling.bottlenecks.cli.commands:bottlenecks",
                "Show bottlenecks, their evidence and the actions taken.",
            ),
        ),
        event_kinds=("bottleneck", "remediation"),
    ),
    Feature(
        "monitoring",
        server="coordinator.fleet.monitoring.server:PART",
        roles="coordinator.fleet.monitoring.roles:ROLES",
        commands=(
            CliCommand(
                "metrics",
                "coordinator.fleet.monitoring.cli.metrics:metrics",
                "Show current metrics and their history.",
            ),
            CliCommand(
                "capacity",
                "coordinator.fleet.monitoring.cli.capacity:capacity",
                "Show capacity levels, and plan for more users.",
            ),
        ),
    ),
    Feature(
        "quotas",
        machine="coordinator.fleet.quotas.machine:PART",
        server="coordinator.fleet.quotas.server:PART",
        roles="coordinator.fleet.quotas.roles:ROLES",
        commands=(
            CliCommand(
                "quota",
                "coordinator.fleet.quotas.cli.commands:quota",
                "Show or change quotas, and see who uses tokens and money.",
            ),
        ),
        event_kinds=("quota",),
    ),
    Feature("ui", commands=(CliCommand("ui", "coordinator.ui.command:ui", "Serve the web dashboard until Ctrl-C."),)),
    Feature(
        "windows",
        commands=(
            CliCommand(
                "windows",
                "coordinator.windows.cli.commands:windows",
                "Install and control Windows services on this machine.",
            ),
        ),
    ),
    Feature(
        "edge",
        commands=(
            CliCommand(
                "lb",
                "coordinator.fleet.tasks.edge.cli.commands:lb",
                "Configure nginx, HAProxy, Traefik or IIS ARR for the HTTP gateways.",
            ),
        ),
    ),
)

TASK_LAYER = "worker_agent.tasks.foundation:open_task_layer"
"""What runs tasks on a worker's shards. See `worker_agent.cluster.task_layer`."""
JOINING_TLS = "coordinator.fleet.tasks.edge.scheme:tls_of_joining_worker"
"""Chooses `gateway_tls` for a worker that joins, from the gateways in the task catalog."""
DEPLOYED_LLM = "coordinator.apps.deployments.restoring:deployed_llm"
"""The function that finds the [llm] of a restored machine in its backup."""


def resolve(target: str) -> Any:
    """Import and return the object named by "module:attribute"."""
    module, _, attribute = target.partition(":")
    return getattr(import_module(module), attribute)


def load_parts(layer: Literal["machine", "control", "server", "roles"]) -> tuple[Any, ...]:
    """Import every feature's part for one layer, in list order."""
    return tuple(resolve(target) for feature in FEATURES if (target := getattr(feature, layer)))
