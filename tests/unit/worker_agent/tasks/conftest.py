"""The fixture that most tests of tasks share."""

import pytest

from tests.support.drivers.owner import Fleet


@pytest.fixture
def fleet() -> Fleet:
    """Return one shard worker without instances."""
    return Fleet()
