"""The sweep uses its features on a real cluster, and sees what they cost."""

from collections.abc import Iterator

import pytest

from tools.benchmarks.result import Result
from tools.benchmarks.sweep.benchmark import measure, table, warm_up
from tools.benchmarks.sweep.feature import Feature
from tools.benchmarks.sweep.features import FEATURES
from tools.benchmarks.sweep.interfaces import Site, open_site

pytestmark = pytest.mark.full


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with open_site(tmp_path_factory.mktemp("sweep")) as running:
        yield running


def test_every_feature_works_through_each_of_its_interfaces(site: Site) -> None:
    """An operation raises unless it has done all its work."""
    failures = {}
    for feature in FEATURES:
        try:
            warm_up(site, feature)
        except Exception as error:
            failures[feature.name] = repr(error)
    assert not failures


def test_a_measured_feature_has_its_costs_and_a_row(site: Site) -> None:
    """The worker's CPU time and its stalls reach the benchmark."""
    results = []
    feature = Feature("steps", 100, "steps", handler="steps")
    measure(lambda *fields: results.append(Result("sweep", *fields)), site, feature, is_quick=True)
    assert all(each.value > 0 for each in results if each.params.get("of") != "master")
    assert table(results)[2].split()[:4] == ["steps", "handler", "10", "steps"]
