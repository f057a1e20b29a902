"""One scripted model for the tests of all agent frameworks."""

from __future__ import annotations

from collections.abc import Iterator

import agents
import pytest

from tests.support.cluster import unique_name
from tests.support.servers.scripted_model import ScriptedModel, scripted_model


@pytest.fixture(scope="session")
def model_server() -> Iterator[ScriptedModel]:
    """Run one model for good. The apps' agents keep its address, and a parallel run enters this package many times."""
    with scripted_model() as server:
        yield server


@pytest.fixture(scope="package")
def model(model_server: ScriptedModel) -> Iterator[ScriptedModel]:
    """Make every OpenAI client reach the model, in this process and in the cluster."""
    with pytest.MonkeyPatch.context() as patch:
        for name, value in {**model_server.environment, "OPENAI_AGENTS_DISABLE_TRACING": "1"}.items():
            patch.setenv(name, value)
        yield model_server


@pytest.fixture(autouse=True)
def offline(model: ScriptedModel, small_trust_store: None) -> None:
    """Point every test at the scripted model, and keep the OpenAI Agents SDK from uploading traces."""
    agents.set_trace_processors([])


@pytest.fixture
def job() -> str:
    """Return a name for one test's places at the model."""
    return unique_name("job")
