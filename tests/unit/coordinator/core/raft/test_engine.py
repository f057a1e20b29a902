"""PySyncObj's private names exist where engine.py expects them, and no other module uses them."""

from __future__ import annotations

import importlib.metadata
import inspect
import re
import socket
from pathlib import Path

import pysyncobj.syncobj
import pytest

import coordinator.core.raft
from coordinator.core.raft.protocol import engine

PACKAGE = Path(inspect.getfile(coordinator.core.raft)).parent
PRIVATE = re.compile(r"_SyncObj(__\w+)")


def test_pysyncobj_version_is_the_reviewed_one() -> None:
    """A new version must be reviewed before it is used."""
    assert importlib.metadata.version("pysyncobj") == "0.3.17"


@pytest.mark.parametrize("name", sorted(set(PRIVATE.findall(inspect.getsource(engine)))))
def test_private_name_exists(name: str) -> None:
    """Each private name that engine.py overrides or reads appears in PySyncObj's source."""
    assert re.search(rf"\bself\.{name}\b", inspect.getsource(pysyncobj.syncobj))


def test_socket_address_functions_survive_importing_pysyncobj() -> None:
    """PySyncObj replaces two functions of `socket` for the whole process with ones that only work on Windows."""
    assert socket.inet_ntop(socket.AF_INET, socket.inet_pton(socket.AF_INET, "127.0.0.1")) == "127.0.0.1"


def test_only_the_engine_knows_private_names() -> None:
    """An upgrade of PySyncObj requires reviewing only one file."""
    used = re.compile(rf"{PRIVATE.pattern}|engine\._[a-z]")
    users = {path.name for path in PACKAGE.rglob("*.py") if used.search(path.read_text(encoding="utf-8"))}
    assert users == {"engine.py"}


def test_project_code_never_unpickles() -> None:
    """Data from a disk or a peer is never passed to pickle."""
    assert not [path.name for path in PACKAGE.rglob("*.py") if re.search(r"\bpickle\.|import pickle", path.read_text())]
