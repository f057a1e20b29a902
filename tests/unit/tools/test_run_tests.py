"""Which tests the options of `tools/test` select."""

import pytest

from tools.dev.run_tests import selection


@pytest.mark.parametrize(
    ("markers", "is_full", "expected"),
    [
        ("", False, "not campaign and not models and not release and not full"),
        ("", True, "not campaign and not models and not release"),
        ("not cpu_bound", False, "(not cpu_bound) and not campaign and not models and not release and not full"),
        ("not campaign", False, "(not campaign) and not campaign and not models and not release and not full"),
        ("full", False, "(full) and not campaign and not models and not release"),
        ("behaviour", False, "(behaviour) and not campaign and not models and not release"),
        ("campaign", False, "(campaign) and not models and not release"),
        ("release", False, "(release) and not campaign and not models"),
    ],
)
def test_markers_leave_the_tier_only_on_request(markers: str, is_full: bool, expected: str) -> None:
    assert selection(markers, is_full) == expected
