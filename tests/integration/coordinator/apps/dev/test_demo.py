"""`clusterctl dev demo`, from its start to Ctrl-C."""

import os
import re
from pathlib import Path

import psutil
import pytest
import requests

from coordinator.client import connect
from tests.integration.coordinator.apps.dev.test_quickstart import Running
from tests.support.dashboard import Visitor
from tests.support.samples import block
from tests.support.waiting import WAIT_S

pytestmark = pytest.mark.campaign

TOUR_TIMEOUT_S = 600


@pytest.mark.timeout(2 * TOUR_TIMEOUT_S)
def test_the_demo_plays_every_scene(tmp_path: Path, consul_binary: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """No request fails, its links work, and it leaves no process."""
    monkeypatch.setenv("PATH", str(consul_binary.parent), prepend=os.pathsep)
    assert block("README.md", "Run and test").startswith("tools/quickstart demo ")
    demo = Running(tmp_path / "demo", tmp_path / "log", "demo", "--consul")
    try:
        demo.wait_for("The pool has grown", TOUR_TIMEOUT_S)
        processes = psutil.Process(demo.process.pid).children(recursive=True)
        said = demo.wait_for("The tour is over", TOUR_TIMEOUT_S)
        processes += psutil.Process(demo.process.pid).children(recursive=True)
        for expected in ("/ui/", "15 loops have owners", "less than a tenth", "moved to w4", "took over", " 0 failed"):
            assert expected in said
        for link in re.findall(r"http://[^\s)]+", said):
            assert requests.get(link, timeout=WAIT_S).status_code in (200, 401), link
        # Before sign-in, even a page that does not exist answers 401.
        with connect(config=demo.directory / "cluster.toml") as client:
            secret = client.tokens.create("visitor", role="operator")
        scenes = re.findall(r"\((http://[^/]+)(/\w*)\)", said)
        assert len(scenes) == 6
        for url, path in scenes:
            assert Visitor(url).sign_in(secret).get(path).status_code == 200, path
    finally:
        assert demo.end() == 0
    _, alive = psutil.wait_procs(processes, timeout=WAIT_S)
    assert [each for each in alive if each.status() != psutil.STATUS_ZOMBIE] == []
