"""Which releases may run beside this one."""

import pytest

from coordinator.common.model.cluster_version import release_problem
from coordinator.common.runtime.build import build_version


@pytest.mark.parametrize("version", ["0.2.0+5d41402a", "0.2.7", "0.10.0", "1.0.0", "1.1.0", "", "test"])
def test_only_a_release_that_is_known_to_be_older_is_refused(version: str) -> None:
    """Numbers are compared as numbers, and a master that has not answered has no version."""
    assert release_problem("master m1", version) == ""


def test_the_error_names_the_daemon_and_its_release() -> None:
    """This release is not refused itself."""
    assert release_problem("worker w1", "0.1.3+5d41402a").startswith("worker w1 runs release 0.1.3+5d41402a,")
    assert release_problem("worker w1", build_version()) == ""
