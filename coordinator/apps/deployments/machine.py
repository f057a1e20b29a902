"""The replicated histories of releases. Rows are protobuf messages, and must not be modified."""

from __future__ import annotations

from copy import copy
from dataclasses import replace

from coordinator.api.v1.release_pb2 import AddRelease, Release, ReleaseHistory
from coordinator.apps.deployments.history import with_release
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.core.machine.draft import Draft
from coordinator.core.machine.feature import MachinePart
from coordinator.core.machine.persistent_map import Map
from coordinator.core.machine.state import RowChanged, State
from coordinator.core.machine.table import Table
from coordinator.fleet.tasks.catalog import RELEASE_NUMBERS


class ReleasesChanged(RowChanged[ReleaseHistory]):
    """An app was deployed."""


HISTORIES = Table[str, ReleaseHistory]("release_histories", lambda row: row.app, copy, copy, ReleasesChanged)


def history_of(source: State | Draft, app: str) -> ReleaseHistory:
    """Return an app's row, which is empty before its first deployment."""
    return HISTORIES.of(source).get(app) or ReleaseHistory(app=app)


def current_release(history: ReleaseHistory) -> Release:
    """Return the current release, or one with the number 0."""
    return history.releases[-1] if history.releases else Release()


def _add_release(draft: Draft, command: AddRelease) -> None:
    history = history_of(draft, command.app)
    current = current_release(history)
    release = copy(command.release)
    if release.number != current.number + 1:
        raise Refused(
            RefusalReason.PRECONDITION,
            f"{current.deployed_by} has deployed release {current.number} of {command.app} meanwhile, so this "
            "deployment has changed nothing; see `clusterctl releases list`, and repeat it if you still want it",
        )
    release.deployed_unix_ms = max(draft.time_ms, current.deployed_unix_ms + 1)
    release.is_rolled_back = False
    row = ReleaseHistory(
        app=command.app,
        releases=with_release(history.releases, release),
        variables=command.variables,
        key_number=command.key_number,
    )
    HISTORIES.put(draft, row)
    RELEASE_NUMBERS.store(draft, _release_numbers(draft))
    draft.record("app", command.app, f"release {release.number} deployed by {release.deployed_by}")


def _release_numbers(source: State | Draft) -> Map[str, int]:
    return Map({app: current_release(history).number for app, history in HISTORIES.of(source).items()})


PART = MachinePart(
    handlers={1: {"add_release": _add_release}},
    tables=(HISTORIES,),
    indexes=(replace(RELEASE_NUMBERS, build=_release_numbers),),
)
