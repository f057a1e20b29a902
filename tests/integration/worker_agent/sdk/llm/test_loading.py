"""When a handler process imports the providers' clients, which takes seconds."""

from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from coordinator.apps.common.providers import PROVIDERS
from coordinator.common.config.sdk import EndpointSettings, LlmSettings
from tests.support.access import clusterctl
from tests.support.app_cluster import app_cluster
from tests.support.waiting import WAIT_S
from worker_agent.examples.models import ANTHROPIC_MODEL, GOOGLE_MODEL, OPENAI_MODEL
from worker_agent.testing import HttpError, ModelReply, StandInModel

pytestmark = pytest.mark.full

APP = "tests.support.apps.imports:app"
CLIENTS = {"pydantic_ai", "openai", "anthropic", "google.genai", "genai_prices"}
SMALL_IMPORTS_MAX = 20
"""Codecs and the like. A client has hundreds of modules."""


def test_without_a_key_no_client_is_imported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for provider in PROVIDERS:
        for name in (provider.url_variable, *provider.key_variables):
            monkeypatch.delenv(name, raising=False)
    with app_cluster(tmp_path, APP, workers=1) as cluster:
        assert CLIENTS.isdisjoint(cluster.client().tasks.submit("modules").result(WAIT_S))


def test_the_first_call_imports_no_client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    names = (OPENAI_MODEL, f"openai:{OPENAI_MODEL}", f"anthropic:{ANTHROPIC_MODEL}", f"google:{GOOGLE_MODEL}")
    with StandInModel() as model:
        for name, value in model.environment.items():
            monkeypatch.setenv(name, value)
        with app_cluster(tmp_path, APP, workers=1) as cluster:
            for name in names:
                task = cluster.client().tasks.submit("imported_by_call", {"model": name}, user="ann")
                imported = task.result(WAIT_S)
                assert len(imported) <= SMALL_IMPORTS_MAX, imported


def test_deployed_credentials_reach_the_handlers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The worker has started without them, and its fallback list ends at an endpoint."""
    fallback = ("bedrock:amazon.nova-pro-v1:0", f"google-cloud:{GOOGLE_MODEL}", "openrouter:a/b", "ollama:c", "gpu:d")
    script: list[Any] = [HttpError(404), ModelReply("Half an answer", fault="early_end"), *[HttpError(503)] * 3, "Hi."]
    with StandInModel(script, api_key="deployed") as model:
        endpoint = EndpointSettings("gpu", f"{model.url}/v1", "GPU_KEY")
        llm = LlmSettings(model=f"azure:{OPENAI_MODEL}", fallback=fallback, endpoints=(endpoint,))
        variables = tmp_path / "variables"
        variables.write_text("\n".join(["GPU_KEY=deployed", *map("=".join, model.environment.items())]))
        release = tmp_path / "release"
        release.mkdir()
        for directory in (tmp_path, release):
            (directory / "asking.py").write_text("from tests.support.servers.llm import app")
        with app_cluster(tmp_path, "asking:app", workers=1, change=partial(replace, llm=llm)) as cluster:
            monkeypatch.chdir(release)
            clusterctl(cluster, f"deploy --force --env-file {variables}")
            task = cluster.client().tasks.submit("ask", {"request": {"messages": "hi", "stream": True}}, user="ann")
            assert task.result(WAIT_S)["model"] == "gpu:d"
    assert model.refusals == []
