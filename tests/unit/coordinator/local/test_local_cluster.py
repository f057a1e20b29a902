"""Timeout errors while waiting for a cluster of real processes."""

from __future__ import annotations

import pytest

from coordinator.common.model.errors import Unreachable
from coordinator.local.local_cluster import WaitTimeout, wait_until


@pytest.mark.parametrize(("answers", "said"), [((False, True), True), ((True, False), False)])
def test_timeout_reports_only_a_persistent_connection_error(answers: tuple[bool, ...], said: bool) -> None:
    """A timeout mentions a connection error only if the last attempt still failed with it."""
    looks = iter(answers)
    is_down = False

    def look() -> bool:
        nonlocal is_down
        is_down = next(looks, is_down)
        if is_down:
            raise Unreachable("no master answers")
        return False

    with pytest.raises(WaitTimeout) as failure:
        wait_until(look, 0.3, "all is whole")
    assert ("no master answers" in str(failure.value)) is said
