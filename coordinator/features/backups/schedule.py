"""Decide on the leader when a backup is due, and which master takes it.

1. A backup is due when no destination that can be listed has one that is younger than the interval.
2. The master with the newest backup is asked first, so backups stay in one place when the leader changes. If it fails,
   the others that have a destination are asked in turn.
3. The end of the term abandons a running backup, and the next leader begins again.
4. A partial backup is repeated as soon as every shard is served, or a short outage would cost a whole interval. That
   happens once for each outage, because corrupt data does not come back.
5. Every master remembers that the cluster has had a destination, so any leader can report that the last one is gone.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import chain
from pathlib import Path

from coordinator.api.v1.backup_pb2 import BackupDestination, ScheduledBackup
from coordinator.api.v1.cluster_pb2 import CONSISTENCY_STALE
from coordinator.common.model.errors import CoordinatorError, RefusalReason, Refused
from coordinator.common.runtime.backoff import backoff_s
from coordinator.common.runtime.files import write_durably
from coordinator.core.machine.shard_summary import summarize_shards, unserved_primaries
from coordinator.core.machine.state import State
from coordinator.core.serving import Master, Problem, wait_out_hold
from coordinator.features.backups.destination import OwnDestination, RemoteDestination, cluster_label
from coordinator.features.backups.location import is_postdated, oldest_first

SURVEY_S = 5.0
"""How often the masters are asked for their schedules. It is also the time that workers get to find a new leader."""
WAIT_S_MAX = 300.0
"""The longest time between two listings of the destinations, and between two attempts."""
OVERDUE_INTERVALS = 1.5
EXPECTED_NAME = "backups-expected"
"""An empty file in a master's data directory, from the time that it first learns of a destination."""

_log = logging.getLogger(__name__)


class _Repeat(Enum):
    """Whether to take a backup again before its interval has passed."""

    USELESS = auto()
    """The newest one is complete, or the outage goes on."""
    DUE = auto()
    DONE = auto()


@dataclass
class _Listing:
    """The backups at each destination, or why they are unknown, by master id."""

    backups: dict[str, list[ScheduledBackup]] = field(default_factory=dict)
    errors: dict[str, str] = field(default_factory=dict)


class BackupScheduler:
    """One per master. Get it with `master.shared(BackupScheduler)`."""

    def __init__(self, master: Master) -> None:
        self._master = master
        self._described: dict[str, BackupDestination | None] = {}
        """Each master's last answer. It is kept while that master is down, so that missing backups are reported."""
        self._unreachable: set[str] = set()
        self._stored: list[ScheduledBackup] | None = None
        """This cluster's finished backups as last seen, oldest first. None before this term's first attempt."""
        self._failure = ""
        self._repeat = _Repeat.USELESS
        self._expects_backups = False

    # The destinations

    async def remember_destinations(self) -> None:
        """Wait until some master has a destination, and record that on this one's disk."""
        config = self._master.config
        if not config.backup.warn_if_missing:
            return
        marker = Path(config.data_directory, self._master.self_id, EXPECTED_NAME)
        if await asyncio.to_thread(marker.exists):
            self._expects_backups = True
            return
        while not config.backup.url and not any(self._described.values()):
            await asyncio.sleep(SURVEY_S)
            await self.survey()
        self._expects_backups = True
        try:
            await asyncio.to_thread(write_durably, marker, b"")
        except OSError as error:
            _log.warning("cannot write %s: %s", marker, error)

    @property
    def _have_ended(self) -> bool:
        """Whether the cluster had scheduled backups, and no master is known to take them now."""
        masters = self._master.config.masters
        has_asked_all = all(each.id in self._described or each.id in self._unreachable for each in masters)
        return self._expects_backups and has_asked_all and not self.destinations

    @property
    def destinations(self) -> list[BackupDestination]:
        """The masters with a destination as of the last survey, the one whose schedule counts first.

        That is the shortest interval. A master that is down comes last, because a schedule may have been applied since.
        """
        answers = (self._described.get(each.id) for each in self._master.config.masters)
        found = [each for each in answers if each]
        return sorted(found, key=lambda each: (each.master_id in self._unreachable, each.interval_s, each.master_id))

    async def survey(self) -> None:
        """Ask every master whether it has a destination. This does not touch the destinations themselves."""

        async def ask(master_id: str) -> None:
            try:
                self._described[master_id] = await self._destination_of(master_id).describe()
                self._unreachable.discard(master_id)
            except CoordinatorError:
                self._unreachable.add(master_id)

        await asyncio.gather(*(ask(each.id) for each in self._master.config.masters))

    def _destination_of(self, master_id: str) -> OwnDestination | RemoteDestination:
        if master_id == self._master.self_id:
            return self._master.shared(OwnDestination)
        return RemoteDestination(self._master, master_id)

    async def backups(self) -> list[ScheduledBackup]:
        """Return the backups at the destinations that can be listed. Raises Refused if there may be only others."""
        await self.survey()
        listing = await self._list()
        unknown = {each.id: "unreachable" for each in self._master.config.masters if each.id not in self._described}
        if not listing.backups and (listing.errors or unknown):
            raise Refused(RefusalReason.PRECONDITION, f"the backups are unknown: {_join(listing.errors | unknown)}")
        by_name = {backup.name: backup for backups in listing.backups.values() for backup in backups}
        return oldest_first(by_name.values())

    async def _list(self) -> _Listing:
        listing = _Listing()

        async def ask(master_id: str) -> None:
            if master_id in self._unreachable:
                listing.errors[master_id] = "unreachable"
                return
            try:
                listing.backups[master_id] = await self._destination_of(master_id).backups()
            except CoordinatorError as error:
                listing.errors[master_id] = str(error)

        await asyncio.gather(*(ask(each.master_id) for each in self.destinations))
        return listing

    # The schedule

    @property
    def _age_s(self) -> float:
        return (self._master.clock.wall_ms() - _newest_ms(self._stored or [])) / 1_000

    async def run(self) -> None:
        """Have backups taken until the term ends."""
        self._failure = ""
        self._stored = None
        await self.survey()
        await wait_out_hold(self._master)  # The backups of a trial would be mistaken for the newest.
        await asyncio.sleep(min([SURVEY_S, *(each.interval_s for each in self.destinations)]))
        await self.survey()
        failures = 0
        while True:
            known = self._available()
            wait_s = WAIT_S_MAX
            try:
                if self.destinations:
                    interval_s = self.destinations[0].interval_s
                    await self._back_up_if_due(interval_s)
                    wait_s = interval_s - self._age_s
                failures = 0
                self._failure = ""
            except CoordinatorError as error:
                _log.warning("the scheduled backup failed: %s", error)
                failures += 1
                self._failure = str(error)
                wait_s = min(interval_s, backoff_s(failures, SURVEY_S, WAIT_S_MAX))
            await self._wait_for_change(known, min(wait_s, WAIT_S_MAX))

    def _available(self) -> list[BackupDestination]:
        return [each for each in self.destinations if each.master_id not in self._unreachable]

    async def _wait_for_change(self, known: list[BackupDestination], timeout_s: float) -> None:
        """Wait until a schedule changes, a master with a destination comes or goes, or the time is up."""
        clock = self._master.clock
        until_s = clock.monotonic() + timeout_s
        while True:
            await asyncio.sleep(min(SURVEY_S, until_s - clock.monotonic()))
            await self.survey()
            if self._available() != known or clock.monotonic() >= until_s:
                return
            await self._track_repeat()
            if self._repeat is _Repeat.DUE and not self._failure:
                return

    async def _track_repeat(self) -> None:
        """Record whether the newest backup is partial, and another may now be complete."""
        is_partial = bool(self.destinations and self._stored and self._stored[-1].is_partial)
        if not is_partial or not _is_every_shard_served(await self._master.read(CONSISTENCY_STALE, None)):
            self._repeat = _Repeat.USELESS
        elif self._repeat is _Repeat.USELESS:
            self._repeat = _Repeat.DUE

    async def _back_up_if_due(self, interval_s: float) -> None:
        """Raise CoordinatorError if a backup is due and no master can take it."""
        cluster = cluster_label(self._master.config, await self._master.read(CONSISTENCY_STALE, None))
        self._stored = self._stored or []  # From now on, a listing that hangs makes the backup overdue.
        listing = await self._list()
        stored = {master_id: _finished(backups, cluster) for master_id, backups in listing.backups.items()}
        if stored:
            self._stored = oldest_first(chain.from_iterable(stored.values()))
        await self._track_repeat()
        is_repeat = self._repeat is _Repeat.DUE
        if self._age_s < interval_s and not is_repeat:
            return
        errors = dict(listing.errors)
        for master_id in sorted(stored, key=lambda each: (-_newest_ms(stored[each]), each)):
            try:
                backup = await self._destination_of(master_id).take()
            except CoordinatorError as error:
                errors[master_id] = str(error)
                continue
            if errors:
                _log.warning("%s took the backup, which others could not: %s", master_id, _join(errors))
            self._stored.append(backup)
            if is_repeat:
                self._repeat = _Repeat.DONE
            return
        raise CoordinatorError(_join(errors))

    # Reports

    def metrics(self) -> dict[str, float | None]:
        """Return `backup_age` in milliseconds and `backup_overdue`, or None for what the leader does not know."""
        if not self.destinations or self._stored is None:
            return {"backup_age": None, "backup_overdue": 1.0 if self._have_ended else None}
        complete_ms = _newest_ms([each for each in self._stored if not each.is_partial])
        age_ms = self._master.clock.wall_ms() - complete_ms
        is_overdue = age_ms > 1_000 * OVERDUE_INTERVALS * self.destinations[0].interval_s
        return {"backup_age": age_ms if complete_ms else None, "backup_overdue": float(is_overdue)}

    def problems(self, state: State) -> Iterator[Problem]:
        """Yield that the only copy has no backup, or what is wrong with the latest. Only the leader knows either."""
        if self._master.leader_id != self._master.self_id:
            return
        settings = self._master.config.backup
        has_one_copy = bool(state.shards) and state.settings.replicas == 1
        if self._have_ended:
            yield Problem(
                "the scheduled backups have ended, because no running master has a [backup] url; set it in a master's "
                "cluster.toml, and restart that; if this is intended, set [backup] warn_if_missing = false on each",
                is_critical=False,
            )
        elif has_one_copy and not settings.url and not self.destinations and settings.warn_if_missing:
            yield Problem(
                "the data has one copy and no scheduled backup, so it is lost with its disk; set [backup] url in "
                "cluster.toml, or add machines; if you take backups yourself, set [backup] warn_if_missing = false",
                is_critical=False,
            )
        if self._failure:
            yield Problem(f"the scheduled backup failed, and is tried again: {self._failure}", is_critical=False)
        if self._stored and self.destinations:
            yield from _problems_of_newest(self._stored)


def _problems_of_newest(stored: list[ScheduledBackup]) -> Iterator[Problem]:
    newest = stored[-1]
    if newest.is_beside_data:
        yield Problem(
            f"the backup {newest.name} is on the same disk as the data, and would be lost with it; mount another disk "
            "at backup.url; if you copy the backups elsewhere, set [backup] warn_if_missing = false",
            is_critical=False,
        )
    if newest.is_partial:
        complete = [each.name for each in stored if not each.is_partial]
        fallback = f"the last complete one, {complete[-1]}, is kept" if complete else "there is no complete one"
        yield Problem(
            f"the backup {newest.name} lacks corrupt or unavailable data, which `clusterctl backup verify` names; "
            f"{fallback}",
            is_critical=False,
        )


def _is_every_shard_served(state: State) -> bool:
    is_recovering = any(shard.restoring_from or shard.recovery for shard in summarize_shards(state).impaired)
    return not is_recovering and not unserved_primaries(state)


def _finished(backups: list[ScheduledBackup], cluster: str) -> list[ScheduledBackup]:
    """Return the backups that this cluster has finished."""
    return [each for each in backups if each.cluster == cluster and not each.is_unfinished and not is_postdated(each)]


def _newest_ms(backups: list[ScheduledBackup]) -> int:
    """Return when the newest backup began, or 0."""
    return max((each.taken_unix_ms for each in backups), default=0)


def _join(errors: dict[str, str]) -> str:
    """Describe the masters' errors, each distinct one once."""
    masters: dict[str, list[str]] = {}
    for master_id, error in sorted(errors.items()):
        masters.setdefault(error, []).append(master_id)
    return "; ".join(f"{', '.join(ids)}: {error}" for error, ids in masters.items())
