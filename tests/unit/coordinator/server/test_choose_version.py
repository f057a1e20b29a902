"""The version that a leader proposes."""

import pytest

from coordinator.server.cluster_version import choose_version


@pytest.mark.parametrize(
    ("masters", "workers", "chosen"),
    [
        ([3, 3, 3], [3], 3),
        ([3, 3, 3], [3, 2], 2),
        ([3, 3, 0], [3], 2),
        ([3], [], 3),
        ([3, 1, 1], [], 1),
        ([3, 1, 0], [], 0),
        ([3, 3, 1, 1], [], 1),
    ],
)
def test_a_version_never_locks_out_a_majority(masters, workers, chosen):
    """The oldest supported version needs a majority of the masters, and a later one needs every daemon."""
    assert choose_version(masters, workers) == chosen
