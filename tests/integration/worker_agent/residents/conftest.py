"""Tell observers.py where the clusters of these tests are."""

from collections.abc import Iterator

import pytest

from tests.integration.worker_agent.residents.observers import CLUSTERS_VARIABLE


@pytest.fixture(scope="package", autouse=True)
def clusters_directory(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(CLUSTERS_VARIABLE, str(tmp_path_factory.getbasetemp()))
        yield
