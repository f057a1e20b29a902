"""A library's new release cannot break an installation through a name that is private or patched."""

from __future__ import annotations

import ast
import re
import runpy
import sys
import tomllib
from collections.abc import Iterator
from fnmatch import fnmatchcase
from importlib import import_module
from itertools import chain
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from packaging.requirements import Requirement

from coordinator.common.model.errors import ConfigError
from tests.support.patches import find_patches
from tools.dev.environment import ROOT
from worker_agent.runtime.imports import unpatched
from worker_agent.runtime.llm.metered_http.intercept import _PATCHES, meter_clients, require_metered_clients

LIST = "tests/data/library_internals.toml"
LIBRARIES = tomllib.loads((ROOT / LIST).read_text())
ENTRIES = list(chain.from_iterable(LIBRARIES.values()))
PACKAGES = ("coordinator", "worker_agent")
IMPORT = re.compile(r"^ *(from \w[\w.]* import (?:\([^)]*\)|.+)|import [\w.]+)", re.MULTILINE)
"""Parsing whole files would take seconds."""
ASSIGNMENT = re.compile(r"(?<!self)\.\w+ = |setattr\(|vars\(|patch\.object\(")
PATCHED = [name for entry in ENTRIES for name in entry.get("patched", ())]
PATCHED_COUNT = 48
"""Lower it when a patch goes. Never raise it."""
PATCHING_ASSIGNMENTS = {
    "coordinator/core/raft/protocol/engine.py": {"pysyncobj.syncobj.monotonicTime"},
    "worker_agent/integrations/langgraph/hooks.py": {
        "BaseChatModel._agenerate_with_cache",
        "BaseChatModel._generate_with_cache",
        "BaseChatModel.astream",
        "BaseChatModel.stream",
        "ToolNode._arun_one",
        "ToolNode._run_one",
        "_loop.AsyncPregelLoop.__aenter__",
        "_loop.SyncPregelLoop.__enter__",
        "_runner.arun_with_retry",
        "_runner.run_with_retry",
        "interrupt.__code__",
        "interrupt.__kwdefaults__",
        "interrupt.__wrapped__",
        "owner.*",
    },
    "worker_agent/integrations/langgraph/unfinished.py": {"loop._first"},
    "worker_agent/integrations/openai_agents/model.py": {"turn_input.get_model"},
    "worker_agent/integrations/openai_agents/tools.py": {
        "MCPUtil._extract_custom_data",
        "sys.modules['agents.tool'].maybe_invoke_function_tool_failure_error_function",
        "tool_execution._invoke_function_tool_with_metadata",
    },
    "worker_agent/rehearsal/effects.py": {"kind.*"},
    "worker_agent/runtime/browser/navigation.py": {"frame.goto"},
    "worker_agent/runtime/llm/library/bedrock.py": {"parsed['stream'].close"},
    "worker_agent/runtime/llm/library/shortcuts.py": {"model.customize_request_parameters", "resource.create"},
    "worker_agent/runtime/llm/metered_http/closing.py": {
        "blocking.__exit__",
        "blocking.close",
        "blocking.handle_request",
        "transport.__aexit__",
        "transport.aclose",
        "transport.handle_async_request",
    },
    "worker_agent/runtime/llm/metered_http/intercept.py": {
        "library.AsyncClient.send",
        "library.Client.send",
        "module.BaseApiClient._use_aiohttp",
        "module.ClientRequest.__init__",
        "module.HTTPAdapter.send",
    },
    "worker_agent/runtime/values/payloads.py": {"each.__pydantic_complete__"},
    "worker_agent/testing/stand_in/redirect.py": {"client.send"},
}
"""Where the names in PATCHED are assigned. Never add one."""
OTHER_ASSIGNMENTS = {
    "coordinator/fleet/tasks/router.py": {"view.__dict__"},
    "worker_agent/handler/error_tracking.py": {"each.__traceback__"},
    "worker_agent/integrations/common/browsing/reading.py": {"tab.read_pdf"},
    "worker_agent/integrations/common/browsing/visit.py": {"tab.read_pdf"},
    "worker_agent/integrations/langgraph/graph.py": {"result.__class__"},
    "worker_agent/integrations/langgraph/hooks.py": {"original.__kwdefaults__"},
    "worker_agent/integrations/common/callbacks.py": {"scope.name_part"},
    "worker_agent/integrations/openai_agents/session.py": {"current.turn.state"},
    "worker_agent/integrations/pydantic_ai/tools.py": {"tool.__signature__"},
    "worker_agent/runtime/imports.py": {"loader.exec_module"},
    "worker_agent/runtime/llm/metered_http/intercept.py": {"module.HTTPConnection.putrequest"},
    "worker_agent/runtime/llm/metered_http/libraries.py": {"error.__cause__"},
    "worker_agent/runtime/replay/entries/failures.py": {"copy.__context__"},
    "worker_agent/runtime/replay/timeouts.py": {"timeout_class.__aenter__", "timeout_class.__aexit__"},
    "worker_agent/tasks/gateway/server.py": {"context.sni_callback"},
}
"""These change Python's objects or our own."""


def imported_names(path: Path) -> Iterator[str]:
    """Yield the full names that a file imports from other distributions."""
    for statement in IMPORT.findall(path.read_text(encoding="utf-8")):
        package = statement.split()[1].partition(".")[0]
        if package in PACKAGES or package in sys.stdlib_module_names or "_" not in statement:
            continue
        match ast.parse(statement).body:
            case [ast.ImportFrom(module=module, names=names)]:
                yield from (f"{module}.{each.name}" for each in names)
            case [ast.Import(names=names)]:
                yield from (each.name for each in names)


def entries_of(name: str) -> Iterator[dict[str, Any]]:
    """Yield the entries that list a name, or one of its members."""
    for entry in ENTRIES:
        names = [*entry.get("names", ()), *entry.get("patched", ())]
        if any(fnmatchcase(name, listed) or listed.startswith(f"{name}.") for listed in names):
            yield entry


def test_every_private_import_is_bounded() -> None:
    """An import fails outright when the name is gone. gRPC's generated code guards its own."""
    paths = [path for package in PACKAGES for path in (ROOT / package).rglob("*.py") if "_pb2" not in path.name]
    private = {name for path in paths for name in imported_names(path) if re.search(r"\._(?!_)", name)}
    assert private
    unbounded = [name for name in private if not any(entry.keys() & {"bound", "trial"} for entry in entries_of(name))]
    assert not unbounded, f"use public names, or list these with a bound in {LIST}"


def pairs_of(assignments: dict[str, set[str]]) -> set[tuple[str, str]]:
    """Return each target with its file's path."""
    return {(path, target) for path, targets in assignments.items() for target in targets}


def test_the_list_of_patches_is_complete_and_only_shrinks() -> None:
    """Each patch ties us to one release of a library."""
    paths = [path for package in PACKAGES for path in (ROOT / package).rglob("*.py") if "_pb2" not in path.name]
    sources = {path: path.read_text(encoding="utf-8") for path in paths}
    callbacks = frozenset(re.findall(r"[ .](\w+): Callable", "".join(sources.values())))
    found = {
        (path.relative_to(ROOT).as_posix(), target)
        for path, source in sources.items()
        if ASSIGNMENT.search(source)
        for target in find_patches(source, callbacks)
    }
    listed = pairs_of(PATCHING_ASSIGNMENTS) | pairs_of(OTHER_ASSIGNMENTS)
    unlisted = found - listed
    assert not unlisted, "use a public hook or a subclass; if the object is no library's, add it to OTHER_ASSIGNMENTS"
    assert not listed - found, f"these are gone; remove them here, and their names from {LIST}"
    assert len(PATCHED) == PATCHED_COUNT


@pytest.mark.parametrize(
    "source",
    [
        "import httpx; httpx.LIMIT = 1",
        "from httpx import Client; setattr(Client, 'get', other)",
        "from httpx import _api; vars(_api)['get'] = other",
        "function.__code__ = other.__code__",
        "def create(): ...\nresource.create = create",
        "def wrap(old):\n def new(): ...\n return new\nclient.get = wrap(client.get)",
        "client.get = partial(other, client.get)",
    ],
)
def test_a_patch_is_found(source: str) -> None:
    assert any(find_patches(source))


@pytest.mark.parametrize("library", LIBRARIES)
def test_every_entry_is_bounded_or_guarded(library: str) -> None:
    """A bound is on each requirement of the library, whichever extra installs it."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    lines = chain(project["dependencies"], *project["optional-dependencies"].values())
    requirements = [each for each in map(Requirement, lines) if each.name == library]
    for entry in LIBRARIES[library]:
        assert entry["reason"]
        if entry.keys() & {"guard", "trial"}:
            continue
        assert requirements, f"require {library}{entry['bound']} in pyproject.toml"
        for requirement in requirements:
            assert entry["bound"] in map(str, requirement.specifier), f"{requirement} lacks its bound in {LIST}"


@pytest.mark.parametrize("name", sorted(_PATCHES.keys() - {"http.client"}))
def test_every_metered_library_is_listed(name: str) -> None:
    """These are patched without an import."""
    assert any(entries_of(name)), f"list what is patched in {LIST}"


def test_an_app_can_import_a_release_that_cannot_be_patched(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A warning says that its calls are not metered. Where budgets must hold, the app does not start."""
    meter_clients()
    import_module("httpx")  # So that it is put back afterwards.
    (tmp_path / "httpx.py").write_text("class Client: ...\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "httpx")
    assert import_module("httpx").Client
    assert "this release of httpx is not supported" in caplog.text
    with pytest.raises(ConfigError, match="httpx cannot be metered"):
        require_metered_clients()
    unpatched.clear()


def test_googles_client_works_without_its_private_attributes() -> None:
    """It keeps its own choice of transport."""

    class BaseApiClient:
        def _use_aiohttp(self) -> bool:
            return True

    module: Any = ModuleType("google.genai._api_client")
    module.BaseApiClient = BaseApiClient
    _PATCHES[module.__name__](module)
    assert BaseApiClient()._use_aiohttp()


def test_a_daemons_loop_needs_no_private_module_of_grpc(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every daemon imports the loop at its start."""
    pytest.importorskip("uvloop")
    monkeypatch.setitem(sys.modules, "grpc._cython.cygrpc", None)
    assert "GrpcEventLoop" in runpy.run_path(str(ROOT / "coordinator/common/runtime/grpc/event_loop.py"))
