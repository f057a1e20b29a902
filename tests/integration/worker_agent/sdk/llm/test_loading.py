"""When a handler process imports the providers' clients, which takes seconds."""

from pathlib import Path

import pytest

from coordinator.common.model.providers import PROVIDERS
from tests.support.app_cluster import app_cluster
from tests.support.waiting import WAIT_S
from worker_agent.examples.models import ANTHROPIC_MODEL, GOOGLE_MODEL, OPENAI_MODEL
from worker_agent.testing import StandInModel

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
