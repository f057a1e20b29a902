"""The lock of a shard's store. It is imported, because the integration tests' fixtures cannot be loaded on Windows."""

import pytest

from tests.integration.worker_agent.cluster.storage.test_store_lock import test_a_store_is_opened_once  # noqa: F401

pytestmark = pytest.mark.windows
