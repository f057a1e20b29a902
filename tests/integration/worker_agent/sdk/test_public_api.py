"""The public API of the client and the SDK is documented and free of protobuf."""

from __future__ import annotations

import ast
import dataclasses
import inspect
import re
from collections.abc import Iterator
from importlib import import_module
from typing import Any, get_args, get_origin, get_type_hints

import coordinator.client
from coordinator.client import AsyncClusterClient, ClusterClient
from coordinator.common.rpc.connection import BlockingNamespace, Namespace
from tools.dev.environment import ROOT

SDK = {
    "worker_agent": "",
    "worker_agent.channels": "",
    "worker_agent.channels.mailbox": "Mail Mailbox",
    "worker_agent.connections": "",
    "worker_agent.sdk.connections": "UserConnection BlockingUserConnection",
    "worker_agent.integrations.pydantic_ai.connections": "connection_toolset",
    "worker_agent.integrations.pydantic_ai.browser": "",
    "worker_agent.integrations.pydantic_ai.windows": "windows_toolset",
    "worker_agent.integrations.pydantic_ai.model": "ConfiguredModel",
    "worker_agent.integrations.pydantic_ai.tools": "handler_toolset HandlerTool",
    "worker_agent.sdk.blobs": "Blobs BlockingBlobs",
    "worker_agent.sdk.browser": "Browser BlockingBrowser",
    "worker_agent.sdk.cache": "Cache BlockingCache",
    "worker_agent.integrations.deepagents": "",
    "worker_agent.integrations.langgraph": "durable front_end_tools",
    "worker_agent.integrations.mcp": "",
    "worker_agent.integrations.openai_agents": "front_end_tools run run_streamed repeatable shell_tool step_options",
    "worker_agent.integrations.pydantic_ai": "emit_text front_end_toolset History shell_tool",
    "worker_agent.sdk.llm": "Llm BlockingLlm",
    "worker_agent.sdk.quota": "Quota Reservation BlockingQuota",
    "worker_agent.sdk.state": "State BlockingState",
    "worker_agent.testing": "",
    "worker_agent.webhooks": "",
}
"""The public names of modules in `worker_agent`. By default, those in `__all__`."""


def exported(module_name: str, names: str = "") -> list[Any]:
    module = import_module(module_name)
    return [getattr(module, name) for name in names.split() or module.__all__]


def client_api() -> list[Any]:
    return exported(coordinator.client.__name__) + [
        type(value)
        for client in (ClusterClient(["m1:1"]), AsyncClusterClient(["m1:1"]))
        for name, value in inspect.getmembers(client)
        if isinstance(value, Namespace | BlockingNamespace) and name != "internal"
    ]


def functions(api: list[Any]) -> Iterator[Any]:
    """Yield the functions, and the public methods and properties of the classes."""
    for each in api:
        members = inspect.getmembers(each) if isinstance(each, type) else [("", each)]
        for name, member in members:
            member = member.fget if isinstance(member, property) else member
            if (
                inspect.isfunction(member)
                and not name.startswith("_")
                and not member.__module__.startswith("pydantic_ai")
            ):
                yield member


def test_the_client_neither_takes_nor_returns_protobuf() -> None:
    """That includes enums, type arguments and the fields of results."""
    pending = [(each.__qualname__, hint) for each in functions(client_api()) for hint in get_type_hints(each).values()]
    seen = set()
    while pending:
        where, hint = pending.pop()
        module = getattr(hint, "__module__", "")
        assert not module.endswith("_pb2"), f"{where} uses {hint}"
        assert not module.startswith("google.protobuf"), f"{where} uses {hint}"
        pending += [(where, each) for each in get_args(hint)]
        if dataclasses.is_dataclass(kind := get_origin(hint) or hint) and kind not in seen:
            seen.add(kind)
            pending += [(where, each) for each in get_type_hints(kind).values()]
    assert coordinator.client.records.AttemptInfo in seen
    # At run time, a protobuf enum is a plain int.
    assert not [each for each in functions(client_api()) if "_pb2" in str(each.__annotations__)]


def test_every_function_and_argument_is_documented() -> None:
    """A docstring lists exactly the function's arguments, unless it only refers to another one."""
    api = client_api() + [each for module, names in SDK.items() for each in exported(module, names)]
    problems = {f"{each.__qualname__} has no docstring" for each in api if not each.__doc__ and not get_origin(each)}
    for function in functions(api):
        text = inspect.getdoc(function) or ""
        section = text.partition("\nArgs:\n")[2].partition("\n\n")[0]
        listed = re.findall(r"^    \**(\w+):", section, re.MULTILINE)
        arguments = [name for name in inspect.signature(function).parameters if name != "self"]
        if not text or (listed != arguments and not re.fullmatch(r"See `[\w.]+`\.", text)):
            problems.add(f"{function.__qualname__} must document {arguments}")
    assert not problems, "\n".join(sorted(problems))


def test_the_assistant_imports_only_public_names() -> None:
    """Users copy it, and their copy must work with the next release. It includes the voice example."""
    public = {"worker_agent.examples.voice"}
    for module, names in SDK.items():
        public |= {f"{module}.{name}" for name in [*names.split(), *getattr(import_module(module), "__all__", ())]}
    imported = set()
    for path in (ROOT / "worker_agent/examples/assistant").glob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.ImportFrom):
                imported |= {f"{node.module}.{each.name}" for each in node.names}
            elif isinstance(node, ast.Import):
                imported |= {each.name for each in node.names}
    assert "worker_agent.App" in imported
    assert not {name for name in imported if name.startswith(("worker_agent.", "coordinator."))} - public
