"""Create a master's data directory from a backup, as if the master had just taken a snapshot.

The snapshot ends with two no-op entries, and the new cluster's log continues from them. All masters get the same
snapshot, so any of them can be elected.

The write order is format, identity, term, snapshot. After an interrupted restore, the master finds a term without a log
and refuses to start (log.py). A second restore also fails, because the directory is not empty.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.common.runtime.data_format import FORMAT_NAME, check_account, check_format, record_format
from coordinator.common.runtime.files import make_private_directory, write_durably
from coordinator.core.machine.state import State
from coordinator.core.raft.protocol.entry import NO_OP
from coordinator.core.raft.storage.files import SNAPSHOT_NAME
from coordinator.core.raft.storage.identity import DiskIdentity
from coordinator.core.raft.storage.log import RaftLog
from coordinator.core.raft.storage.snapshot import Snapshot, encode_file

IGNORED_NAMES = frozenset({"lock", FORMAT_NAME, "lost+found"})
"""Names that may exist in a data directory that has no state."""


def require_empty(directory: Path) -> None:
    """Raise Refused if the data directory contains any state."""
    if not directory.exists():
        return
    found = sorted(path.name for path in directory.iterdir() if path.name not in IGNORED_NAMES)
    if found:
        raise Refused(
            RefusalReason.PRECONDITION,
            f"{directory} has state ({found[0]}{', ...' if len(found) > 1 else ''}); "
            "restore never overwrites data: move the directory away first",
        )


def check_restorable(directory: Path) -> None:
    """Raise CoordinatorError or OSError unless this process may restore a master into the directory."""
    check_account(directory)
    require_empty(directory)
    check_format(directory)


def restore_data_directory(directory: Path, owner: str, masters: Iterable[str], state: State, term: int) -> None:
    """Create the data directory of `owner`, given as "<cluster name>/<master id>". Raises Refused or OSError."""
    check_restorable(directory)
    make_private_directory(directory)
    record_format(directory)
    identity = DiskIdentity(directory)
    identity.set_cluster_id(state.cluster_id)
    identity.set_masters(masters)
    identity.become_voter()
    raft_log = RaftLog(directory, owner)
    try:
        raft_log.setCurrentTerm(term, None)
    finally:
        raft_log.close()
    before, last = (NO_OP, state.index, term), (NO_OP, state.index + 1, term)
    write_durably(directory / SNAPSHOT_NAME, encode_file(Snapshot(before, last, state)))
