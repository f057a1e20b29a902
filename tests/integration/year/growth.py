"""Measure everything that can grow, by kind, and decide whether it has grown too much.

A kind must level off unless it is listed here: as the users' own data, or with a limit that a year of this load does
not reach. So a new kind of row or file is checked without being named.
"""

from __future__ import annotations

import math
import re
import sqlite3
from collections import Counter
from collections.abc import Sequence
from contextlib import closing, suppress
from enum import StrEnum
from fnmatch import fnmatchcase
from pathlib import Path
from typing import NamedTuple

import psutil

from coordinator.common.config.sections.backup import BackupSettings
from coordinator.common.config.settings import PlacementSettings
from coordinator.common.model.keys import SYSTEM_PREFIX, SYSTEM_USER
from coordinator.common.tls import audit
from coordinator.core.raft.storage.log import SEGMENT_BYTES_MAX
from coordinator.fleet.quotas.model import RANKED, TOP_USERS_MAX
from tests.integration.year.operations import clusterctl
from tests.integration.year.site import Site
from tests.support.files import list_files
from worker_agent.cluster.storage.commit_loop import LOG_BYTES
from worker_agent.cluster.storage.store import DEFAULT_SETTINGS as STORE

MIB = 1 << 20
SHARDS = PlacementSettings().shards
PAGE_BYTES = 4_096


class Unit(StrEnum):
    COUNT = "count"
    BYTES = "bytes"


class Kind(NamedTuple):
    """One thing that is measured."""

    name: str
    unit: Unit


Sample = Counter[Kind]

GROWTH_MAX = 1.2
"""From the second third of the year to its last sixth. Steady growth since the restore would give about 1.5."""
NOISE = {Unit.COUNT: 30, Unit.BYTES: 32 << 10}

USER_DATA = (
    "rows of users: [!~]*",  # The assistant's own keys.
    "rows of users: ~thread/*",
    "rows of users: ~log/*",  # The history in the model's own format.
    "rows of users: ~stored/*",  # The workspace.
    "rows of users: ~files/*",
    "files: worker/shards/N.sqlite",  # Their rows and their logs are measured separately.
)


class Limit(NamedTuple):
    """The bound of the kinds whose names match a pattern. It applies in place of the other rules."""

    pattern: str
    unit: Unit
    amount: int


def _limits(users: int) -> list[Limit]:
    """Return the bounds of the kinds that may still be growing after a year."""
    return [
        # These grow until every user has written. Old versions of files, and finished schedules, must not add up.
        Limit("rows of users: ~stored/head", Unit.COUNT, 8 * users + 100),
        Limit("rows of users: ~journal/timer", Unit.COUNT, 6 * users + 30),
        Limit("rows of users: ~journal/due", Unit.COUNT, 3 * users + 30),
        Limit("rows of the system: account", Unit.COUNT, users + 30),
        Limit("rows of the system: state", Unit.COUNT, len(RANKED) * TOP_USERS_MAX),
        # These are kept for more than a year. The amounts are a few times what this load writes in that time.
        Limit("rows of the system: usage", Unit.COUNT, 30 * users + 1_000),
        Limit("files: master/metrics.sqlite", Unit.BYTES, 8 * MIB),
        Limit("output of *", Unit.BYTES, MIB),  # The service manager rotates it.
        # These are trimmed at a size that this load does not reach.
        Limit("files: master/journal-N.log", Unit.BYTES, 2 * SEGMENT_BYTES_MAX),
        Limit("files: */audit/*", Unit.BYTES, audit.FILES_KEPT * audit.FILE_BYTES_MAX),
        Limit("files: worker/launches.jsonl", Unit.BYTES, 2 * MIB),
        Limit("files: worker/shards/commit.log", Unit.BYTES, LOG_BYTES + MIB),
        Limit("files: worker/shards/N.sqlite-wal", Unit.BYTES, SHARDS * STORE.checkpoint_pages * PAGE_BYTES),
        Limit("shard table: log", Unit.BYTES, SHARDS * STORE.log_bytes_kept),
        # Request ids last an hour of the monotonic clock, which does not jump.
        Limit("shard table: requests", Unit.COUNT, SHARDS * STORE.requests_kept),
        # Each jump makes a backup due, so a sample may or may not meet its process.
        Limit("memory: master's children", Unit.BYTES, 200 << 20),
        Limit("scheduled backups", Unit.COUNT, BackupSettings().keep + 1),
    ]


# Measuring


def measure(site: Site) -> Sample:
    """Measure one copy of each shard, and the largest master and worker."""
    sample = Sample()
    for shard in site.client.shards.list().shards:
        _measure_shard(site.data / shard.primary / "shards" / f"{shard.id}.sqlite", sample)
    for daemon_id in site.daemon_ids:
        role = "master" if daemon_id in site.cluster.master_ids else "worker"
        sample |= _measure_files(site.data / daemon_id, role)
        sample |= _measure_processes(site, daemon_id, role)

    state = site.directory / "masters.backup"
    clusterctl("backup", "create", state, "--masters-only")
    sample[Kind("Raft state", Unit.BYTES)] = state.stat().st_size
    sample[Kind("scheduled backups", Unit.COUNT)] = len(list((site.directory / "backups").iterdir()))
    return sample


def _without_ids(name: str) -> str:
    return re.sub(r"[0-9a-f]{6,}|\d+", "N", name)


def _family_of(user: str, key: str) -> str:
    """Return the kind of a row, such as "rows of users: ~journal/task". The ~ stands for the prefix of hidden keys."""
    owner = "users"
    if user.startswith(SYSTEM_PREFIX):
        owner = "the system"
    elif SYSTEM_USER.fullmatch(user):
        owner = "channels"
    segments = key.replace(SYSTEM_PREFIX, "~").split("/")
    depth = 2 if key.startswith(SYSTEM_PREFIX) else 1
    return f"rows of {owner}: {_without_ids('/'.join(segments[:depth]))}"


def _measure_shard(path: Path, sample: Sample) -> None:
    with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as database:
        for user, key, value_bytes in database.execute("SELECT user, key, length(value) FROM entries"):
            family = "tombstones" if value_bytes is None else _family_of(user.decode(), key.decode())
            sample[Kind(family, Unit.COUNT)] += 1
            sample[Kind(family, Unit.BYTES)] += len(key) + (value_bytes or 0)
        for table in ("users", "requests", "log"):
            [rows] = database.execute(f"SELECT count(*) FROM {table}").fetchone()
            sample[Kind(f"shard table: {table}", Unit.COUNT)] += rows
        [log_bytes] = database.execute("SELECT total(length(payload)) FROM log").fetchone()
        sample[Kind("shard table: log", Unit.BYTES)] += round(log_bytes)


def _measure_files(directory: Path, role: str) -> Sample:
    sample = Sample()
    for path in list_files(directory):
        name = _without_ids("/".join(path.relative_to(directory).parts[:2]))
        with suppress(FileNotFoundError):
            sample[Kind(f"files: {role}/{name}", Unit.BYTES)] += path.stat().st_size
            sample[Kind(f"files: {role}", Unit.COUNT)] += 1
    return sample


def _measure_processes(site: Site, daemon_id: str, role: str) -> Sample:
    sample = Sample()
    daemon = site.cluster.process(daemon_id)
    sample[Kind(f"output of a {role}", Unit.BYTES)] = daemon.log.stat().st_size
    parent = psutil.Process(daemon.process_id)
    for process in [parent, *parent.children(recursive=True)]:
        name = role if process is parent else f"{role}'s children"
        with suppress(psutil.NoSuchProcess):
            sample[Kind(f"memory: {name}", Unit.BYTES)] += process.memory_info().rss
            sample[Kind(f"descriptors: {name}", Unit.COUNT)] += process.num_fds()
            sample[Kind(f"threads: {name}", Unit.COUNT)] += process.num_threads()
            sample[Kind(f"processes: {role}", Unit.COUNT)] += 1
    return sample


# Judging


def find_excess(samples: Sequence[Sample], *, users: int) -> list[str]:
    """Describe each kind that has passed its limit, or has not levelled off."""
    late = samples[5 * len(samples) // 6 :]
    problems = []
    for kind in _kinds(samples):
        limit = _limit_of(kind, samples, users)
        # A sample may be taken just before a sweep, so the smallest counts.
        amount = min(sample[kind] for sample in late)
        if amount > limit:
            problems.append(f"{kind.name} ({kind.unit}): {amount:,} is more than {limit:,.0f}")
    return problems


def _limit_of(kind: Kind, samples: Sequence[Sample], users: int) -> float:
    for limit in _limits(users):
        if fnmatchcase(kind.name, limit.pattern):
            return limit.amount if limit.unit == kind.unit else math.inf
    if any(fnmatchcase(kind.name, pattern) for pattern in USER_DATA):
        return math.inf
    second_third = samples[len(samples) // 3 : 2 * len(samples) // 3]
    return GROWTH_MAX * max(sample[kind] for sample in second_third) + NOISE[kind.unit]


def format_table(samples: Sequence[Sample]) -> str:
    """Return each kind's amounts at the end of each quarter."""
    shown = [samples[quarter * len(samples) // 4 - 1] for quarter in (1, 2, 3, 4)]
    lines = []
    for kind in _kinds(samples):
        amounts = "".join(f"{sample[kind]:>14,}" for sample in shown)
        lines.append(f"{kind.name:<52}{kind.unit:<6}{amounts}")
    return "\n".join(lines)


def _kinds(samples: Sequence[Sample]) -> list[Kind]:
    return sorted({kind for sample in samples for kind in sample})
