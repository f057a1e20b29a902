"""Pinning, error locations and the warning about unfinished asyncio tasks agree on what the app's code is."""

import json
from pathlib import Path

import anyio
import pytest

import worker_agent
from worker_agent.runtime.app_code import AppCode

EXAMPLE = str(Path(worker_agent.__file__).parent / "examples" / "openclaw.py")


@pytest.mark.parametrize(
    ("path", "package", "is_included"),
    [
        (__file__, "", True),
        (EXAMPLE, "worker_agent", True),
        (worker_agent.__file__, "worker_agent", False),
        (json.__file__, "", False),
        ("<string>", "", False),
        (anyio.__file__, "shop", False),
        (anyio.__file__, "anyio", True),
    ],
    ids=["source", "example", "framework", "python", "generated", "library", "installed app"],
)
def test_which_files_are_the_apps(path: str, package: str, is_included: bool) -> None:
    assert AppCode(package).includes(path) == is_included
