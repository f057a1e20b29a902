"""Generate the reference pages from the code. Each function yields blocks of Markdown."""

import html
import inspect
import json
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import click

from coordinator import client
from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.api.v1.catalog_pb2 import Catalog, TaskDefinition
from coordinator.cli.main import cli
from coordinator.common.config.sections.scaling import BUILT_IN_RULES
from coordinator.common.metrics.registry import METRICS
from coordinator.common.model.scope import Scope
from coordinator.common.rpc.connection import Namespace
from coordinator.fleet.monitoring.alerts.cli.rule_file import to_entry
from coordinator.fleet.monitoring.alerts.rules import BUILT_IN
from coordinator.server.main import main as master
from worker_agent.daemon.main import main as worker
from worker_agent.tasks.gateway.openapi import Json, openapi_document

PROGRAMS: dict[str, click.Command] = {"clusterctl": cli, "worker-agent": worker, "coordinator": master}
_METRIC_SOURCES = {"system": "Workers", "handler": "Handlers", "dispatcher": "Queues", "leader": "The cluster"}


def commands() -> Iterator[str]:
    """Describe every command of every program."""
    for name, program in PROGRAMS.items():
        yield from _command(click.Context(program, info_name=name, terminal_width=96), level=2)


def _command(context: click.Context, level: int) -> Iterator[str]:
    command = context.command
    yield f"{'#' * level} {context.command_path}"
    yield f"```text\n{command.get_help(context)}\n```"
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            if (child := command.get_command(context, name)) and not child.hidden:
                yield from _command(click.Context(child, context, name), level + 1)


def metrics() -> Iterator[str]:
    """List the metrics by where they are measured."""
    for source in dict.fromkeys(metric.source for metric in METRICS.values()):
        yield f"## {_METRIC_SOURCES[source]}"
        rows = [
            (f"`{each.name}`", each.unit, html.escape(each.description), ", ".join(each.scopes), each.aggregation)
            for each in METRICS.values()
            if each.source == source
        ]
        yield _table(("Metric", "Unit", "Meaning", "Scopes", "Combined by"), rows)


def alerts() -> Iterator[str]:
    """List the built-in alert rules."""
    entries = [to_entry(from_proto(records.AlertRule, rule)) for rule in BUILT_IN.values()]
    rows = [
        (f"`{each['name']}`", f"`{each['condition']}`", each["scope"], each["duration"], each["severity"])
        for each in entries
    ]
    yield _table(("Rule", "Condition", "Scope", "Duration", "Severity"), rows)


def thresholds() -> Iterator[str]:
    """List the built-in threshold rules of each scaling policy."""
    rows = [
        (f"`{policy}`", f"`{rule.name}`", f"`{rule.when}`", f"{rule.for_s:g} s", f"{rule.change:+}")
        for policy, rules in BUILT_IN_RULES.items()
        for rule in rules
    ]
    yield _table(("Policy", "Rule", "Condition", "Duration", "Instances"), rows)


def requests() -> Iterator[str]:
    """Describe the gateway's OpenAPI document, with one task that stands for all."""
    task = TaskDefinition(name="{name}", description="Submit a task or pipeline. The body holds its arguments.")
    document = openapi_document(Catalog(tasks={task.name: task}), Scope())
    yield "## Requests"
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            yield from (f"### `{method.upper()} {path}`", operation["description"])
            if parameters := [each for each in operation["parameters"] if each["in"] != "path"]:
                rows = [(*_field(each["name"], each["schema"] | each), each["in"]) for each in parameters]
                yield _table(("Parameter", "Type", "Meaning", "In"), rows)
            if "requestBody" in operation:
                yield f"Body: {_body(operation['requestBody'])}."
            responses = sorted(operation["responses"].items())
            yield _table(
                ("Status", "Body", "Meaning"),
                [(status.replace("default", "Other"), _body(each), each["description"]) for status, each in responses],
            )
    yield "## Objects"
    for name, schema in sorted(document["components"]["schemas"].items()):
        if name.isidentifier():
            yield from (f"### {name}", schema.get("description", ""))
            yield _table(("Field", "Type", "Meaning"), [_field(*each) for each in schema["properties"].items()])


def _field(name: str, schema: Json) -> tuple[str, ...]:
    notes = [f"{key} {schema[key]}" for key in ("default", "maximum") if schema.get(key)]
    notes += ["required"] * (schema.get("required") is True)
    return f"`{name}`", ", ".join([_type(schema), *notes]), schema.get("description", "")


def _body(message: Json) -> str:
    kinds = message.get("content", {}).items()
    return " or ".join(_type(each["schema"]) if kind == "application/json" else f"`{kind}`" for kind, each in kinds)


def _type(schema: Json) -> str:
    if (name := schema.get("$ref", "").rpartition("/")[2]).isidentifier():
        return f"[{name}](#{name.lower()})"
    if "allOf" in schema:
        return _type(schema["allOf"][0])
    if "anyOf" in schema:
        return " or ".join(map(_type, schema["anyOf"]))
    if "enum" in schema:
        return ", ".join(f"`{json.dumps(value)}`" for value in schema["enum"])
    return f"array of {_type(schema['items'])}" if "items" in schema else str(schema.get("type", "JSON"))


def namespaces() -> Iterator[str]:
    """Describe each group of the client's methods. The async classes have the signatures and docstrings."""
    for name, value in inspect.getmembers(client.AsyncClusterClient(["localhost:1"])):
        if isinstance(value, Namespace) and name != "internal":
            yield _document(type(value), heading=f"cluster.{name}", toc_label=f"cluster.{name}")


def exports() -> Iterator[str]:
    """Describe the classes that `coordinator.client` exports, other than the clients and handles."""
    classes = [
        each for name, each in inspect.getmembers(client, inspect.isclass) if not name.endswith(("Client", "Handle"))
    ]
    for title, are_errors in (("Types", False), ("Errors", True)):
        yield f"## {title}"
        for each in classes:
            if issubclass(each, Exception) == are_errors and each.__module__.startswith("coordinator."):
                yield _document(each, heading_level=3, show_bases=are_errors, show_if_no_docstring=not are_errors)


def _document(cls: type, **options: Any) -> str:
    return f"::: {cls.__module__}.{cls.__name__}\n    options: {json.dumps(options)}"


def _table(header: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    lines = [header, ("---",) * len(header), *rows]
    return "\n".join(f"| {' | '.join(' '.join(cell.split()) for cell in line)} |" for line in lines)


REFERENCES: dict[str, Callable[[], Iterator[str]]] = {
    each.__name__: each for each in (commands, metrics, alerts, thresholds, requests, namespaces, exports)
}
