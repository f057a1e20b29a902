"""The directory of a deployed app, and the advice on errors about it."""

from __future__ import annotations

import errno
import os
import sqlite3
from pathlib import Path

import pytest

from coordinator.common.config.sdk import BrowserSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.runtime.sources import RELEASE_VARIABLE
from worker_agent.base.process.release import enter_release, release_advice
from worker_agent.common.protocol.settings import SdkSettings


@pytest.mark.parametrize("import_root", ["release", "release/src"])
def test_a_process_enters_the_deployed_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, import_root: str
) -> None:
    """A configured path still means the machine's file."""
    (tmp_path / import_root).mkdir(parents=True)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PWD", str(tmp_path))
    monkeypatch.setenv(RELEASE_VARIABLE, str(tmp_path / import_root))
    settings = SdkSettings.from_config(ClusterConfig(browser=BrowserSettings(executable="bin/chrome")), tmp_path)
    enter_release()
    assert os.getcwd() == os.environ["PWD"] == str(tmp_path / "release")
    assert settings.browser.executable == str(tmp_path / "bin/chrome")


def test_only_errors_about_the_release_get_advice(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A library may wrap the error, as SQLAlchemy does."""
    refused = OSError(errno.EROFS, "", "out.txt")
    assert not release_advice(refused)
    monkeypatch.setenv(RELEASE_VARIABLE, str(tmp_path))
    assert "read-only" in release_advice(refused)
    assert ".deployignore" in release_advice(OSError(errno.ENOENT, "", str(tmp_path / "index.pkl")))
    assert not release_advice(OSError(errno.EACCES, "", "/etc/shadow"))
    with pytest.raises(sqlite3.OperationalError) as raised:
        sqlite3.connect(tmp_path)
    wrapper = RuntimeError()
    wrapper.__cause__ = raised.value
    assert "read-only" in release_advice(wrapper)
