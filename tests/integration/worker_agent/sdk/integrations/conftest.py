"""One scripted model for the tests of all agent frameworks."""

from __future__ import annotations

from collections.abc import Iterator

import agents
import pytest

from tests.support.cluster import unique_name
from tests.support.servers.scripted_model import ScriptedModel, scripted_model


@pytest.fixture(scope="package")
def model() -> Iterator[ScriptedModel]:
    """Run the model that every OpenAI client reaches, in this process and in the cluster."""
    with scripted_model() as server, pytest.MonkeyPatch.context() as patch:
        for name, value in {**server.environment, "OPENAI_AGENTS_DISABLE_TRACING": "1"}.items():
            patch.setenv(name, value)
        yield server


@pytest.fixture(autouse=True)
def offline(model: ScriptedModel, small_trust_store: None) -> None:
    """Point every test at the scripted model, and keep the OpenAI Agents SDK from uploading traces."""
    agents.set_trace_processors([])


@pytest.fixture
def job() -> str:
    """Return a name for one test's places at the model."""
    return unique_name("job")
