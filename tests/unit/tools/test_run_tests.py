"""Which tests the options of `tools/test` select."""

import pytest

from tools.dev.run_tests import excludes_file, selection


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


@pytest.mark.parametrize(
    ("markers", "line", "is_excluded"),
    [
        (selection("", False), "pytestmark = pytest.mark.full", True),
        (selection("", True), "pytestmark = [pytest.mark.timeout(600), pytest.mark.campaign]", True),
        (selection("", True), "pytestmark = pytest.mark.full", False),
        (selection("campaign", False), "pytestmark = pytest.mark.campaign", False),
        (selection("", False), "@pytest.mark.full", False),
        (selection("", False), "    pytestmark = pytest.mark.full", False),
        ("behaviour or windows and not full", "pytestmark = pytest.mark.full", False),
        ("not (windows and not full and behaviour)", "pytestmark = pytest.mark.full", False),
        ("", "pytestmark = pytest.mark.full", False),
    ],
)
def test_a_file_is_skipped_only_if_none_of_its_tests_can_be_selected(
    markers: str, line: str, is_excluded: bool
) -> None:
    assert excludes_file(markers, f"import pytest\n\n{line}\n") == is_excluded
