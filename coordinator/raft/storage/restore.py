"""Makes the data directory of a master from a backup: what a master would have that had just taken a snapshot.

The snapshot's two log entries are no-ops, the last two before whatever the new cluster commits first. Every master gets
the same, so any of them may be elected, and none lacks anything.

Order: identity, term, snapshot. A master that is started on a directory in which only a part of them stands finds a
term without a log and refuses (journal.py), and so does a second restore, because the directory is no longer empty.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from coordinator.machine.state import State
from coordinator.model.errors import RefusalReason, Refused
from coordinator.raft.protocol.entry import NO_OP
from coordinator.raft.storage.files import SNAPSHOT_NAME
from coordinator.raft.storage.identity import Identity
from coordinator.raft.storage.journal import Journal
from coordinator.raft.storage.snapshot import Snapshot, encode_file
from coordinator.runtime.files import make_private_directory, write_durably

IGNORED_NAMES = frozenset({"lock", "lost+found"})
"""What may be in the directory of a master that has no state."""


def require_empty(directory: Path) -> None:
    """Raises Refused when a master's data directory has anything in it."""
    if not directory.exists():
        return
    found = sorted(path.name for path in directory.iterdir() if path.name not in IGNORED_NAMES)
    if found:
        raise Refused(
            RefusalReason.PRECONDITION,
            f"{directory} has state ({found[0]}{', ...' if len(found) > 1 else ''}); "
            "a restore never overwrites any: move the directory away first",
        )


def restore_data_directory(directory: Path, owner: str, masters: Iterable[str], state: State, term: int) -> None:
    """Makes the directory of one of the `masters`; `owner` is "<cluster name>/<its id>". Raises Refused, OSError."""
    require_empty(directory)
    make_private_directory(directory)
    identity = Identity(directory)
    identity.set_cluster_id(state.cluster_id)
    identity.set_masters(masters)
    identity.become_voter()
    journal = Journal(directory, owner)
    try:
        journal.setCurrentTerm(term, None)
    finally:
        journal.close()
    before, last = (NO_OP, state.index, term), (NO_OP, state.index + 1, term)
    write_durably(directory / SNAPSHOT_NAME, encode_file(Snapshot(before, last, state)))
