"""The cluster that writes the frozen data, and that later continues it.

A wait ends after a year, and a finished task is deleted after a day. The cluster's clock is therefore set to a fixed
date, or the tests would begin to fail as the data ages.
"""

from __future__ import annotations

import os
import shutil
import tarfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest

from coordinator.common.config.settings import ClusterConfig
from tests.support.cluster import Cluster
from tests.support.servers.scripted_model import ScriptedModel
from tools.dev.environment import ROOT

FROZEN = ROOT / "tests/data/frozen"
PHOTO = b"pixels" * 1_000
WRITTEN_AT = datetime(2025, 1, 1, 8, tzinfo=UTC)

# gRPC compares `time.time` with the real clock, so that one stays. The cluster's time comes from `time_ns`.
# The keys of a cluster are in its data, so they are a public text.
_SITECUSTOMIZE = """
import secrets, time

real_time_ns = time.time_ns
time.time_ns = lambda: real_time_ns() + {offset_ns}

random_bytes = secrets.token_bytes
secrets.token_bytes = lambda size=None: {key!r} if size == 32 else random_bytes(size)
"""


def extract_data(frozen: Path, directory: Path) -> None:
    """Put the daemons' frozen data directories into `directory`/data."""
    with tarfile.open(frozen / "data.tar.gz") as archive:
        archive.extractall(directory)


def _configure(config: ClusterConfig) -> ClusterConfig:
    return replace(
        config,
        placement=replace(config.placement, shards=2, replicas=1),
        tasks=replace(config.tasks, hash_seed=1),
        workers=tuple(replace(worker, app="shop:app") for worker in config.workers),
    )


@contextmanager
def shop_cluster(directory: Path, model: ScriptedModel, *, release: str, now: datetime) -> Iterator[Cluster]:
    """Configure a master and a worker whose clocks run on from `now`, without starting them."""
    real_time_ns = time.time_ns
    offset_ns = int(now.timestamp()) * 10**9 - real_time_ns()
    key = f"public test key: {release}".ljust(32).encode()
    modules = directory / "modules"
    modules.mkdir()
    (modules / "sitecustomize.py").write_text(_SITECUSTOMIZE.format(offset_ns=offset_ns, key=key))
    shutil.copy(Path(__file__).with_name("shop.py"), modules)
    with pytest.MonkeyPatch.context() as patch, Cluster(directory, masters=1, workers=1, change=_configure) as cluster:
        patch.setattr(time, "time_ns", lambda: real_time_ns() + offset_ns)
        patch.setenv("PYTHONPATH", str(modules), prepend=os.pathsep)
        patch.setenv("SHOP_RELEASE", release)
        for name, value in model.environment.items():
            patch.setenv(name, value)
        yield cluster
