"""The invariants of the simulated masters.

After each callback on a master:

- Each term has at most one leader, and at most one master holds the lease.
- In every log, an index and a term identify the same entry and the same prefix.
- A new leader has all entries committed in earlier terms.
- All masters commit the same term and bytes at each index.
- The commit index of a process never decreases.

After each start: every entry that was durable and is committed is still present.

At the end: all states are valid and equal the result of the committed entries. Every acknowledged request was applied
exactly once, and no denied request was applied. The history is linearizable.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any

from coordinator.api.v1 import command_pb2
from coordinator.core.machine.machine import apply_bytes
from coordinator.core.machine.snapshot import encode_snapshot
from coordinator.core.machine.state import State
from coordinator.core.machine.validate import validate
from coordinator.core.raft.protocol.entry import NO_OP, payload_of, time_of
from coordinator.core.raft.storage.log import RaftLog
from tests.sim.linearizability import Operation, find_violation

if TYPE_CHECKING:
    from tests.sim.raft.disk import Disk
    from tests.sim.raft.master import Master
    from tests.sim.raft.world import World


Added = tuple[int, int, int | None, bytes]
"""(index, term, term of the previous entry if the log has it, command)."""


class Violation(AssertionError):
    """An invariant was violated."""


class WatchedJournal(RaftLog):
    """The real log, which also records the entries that were added and synced."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._new: list[tuple[int, int]] = []
        self.durable: list[tuple[int, int]] = []
        """(index, term) of the entries synced since the last check."""
        self.added: list[Added] = []
        """The entries added since the last check."""
        super().__init__(*arguments, **options)

    def add(self, command: bytes, idx: int, term: int) -> None:
        super().add(command, idx, term)
        self._new.append((idx, term))
        self.added.append((idx, term, self.term_at(idx - 1), command))

    def sync(self) -> None:
        super().sync()
        self.durable += self._new
        self._new.clear()


class Checks:
    """Call `look` after each callback, `started` after each start, and `finish` at the end."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.leader_of_term: dict[int, str] = {}
        self.committed: dict[int, tuple[int, bytes]] = {}
        """(term, entry) of every index that some master has committed."""
        self._committed_in: dict[int, int] = {}
        """The term in which each index was committed. Leaders of later terms must have the entry."""
        self._last_committed = 0
        self._entry_of: dict[tuple[int, int], tuple[int | None, bytes]] = {}
        """(term of the previous entry, command) of every (index, term) that was ever in a log."""
        self._seen_commit: dict[str, int] = {}
        self._durable_term: dict[Disk, dict[int, int]] = {}

    def look(self, master: Master) -> None:
        """Check the invariants that hold at every moment."""
        consensus = master.consensus
        if consensus is None:
            return
        self._durable_term.setdefault(master.disk, {}).update(master.raft_log.durable)
        master.raft_log.durable.clear()
        self._match_logs(master, master.raft_log.added)
        master.raft_log.added.clear()
        if consensus.commit_index != self._seen_commit[master.id]:
            self._commit_moved(master, consensus.commit_index, consensus.term)
        if consensus._engine.elections and not consensus.voters.is_voter:
            raise Violation(f"{master.id} stood for election with a disk that does not vote")
        if consensus.is_raft_leader:
            self._leads(master, consensus.term)

    def _match_logs(self, master: Master, entries: list[Added]) -> None:
        """Check log matching (Raft, figure 3) for each entry. By induction, the prefixes are equal too."""
        for index, term, term_before, command in entries:
            known_before, known = self._entry_of.get((index, term), (term_before, command))
            # A log that starts with a snapshot's two entries does not know the term before them.
            known_before = term_before if known_before is None else known_before
            if known != command or term_before not in (None, known_before):
                raise Violation(f"{master.id} has another entry {index} of term {term}, or another log before it")
            self._entry_of[index, term] = known_before, known

    def _commit_moved(self, master: Master, commit: int, term: int) -> None:
        before = self._seen_commit[master.id]
        if commit < before:
            raise Violation(f"{master.id} took its commit index back from {before} to {commit}")
        self._seen_commit[master.id] = commit
        for index in range(before + 1, commit + 1):
            found = _entry(master, index)
            if found is None:
                continue
            known = self.committed.setdefault(index, found)
            self._committed_in.setdefault(index, term)
            if known != found:
                raise Violation(f"{master.id} committed {_show(found)} at {index}, another one {_show(known)}")
        self._last_committed = max(self._last_committed, commit)

    def _leads(self, master: Master, term: int) -> None:
        if term not in self.leader_of_term:
            self._world.note(f"{master.id} leads in term {term}")
            self.leader_of_term[term] = master.id
            for index in range(self._seen_commit[master.id] + 1, self._last_committed + 1):
                known = self.committed.get(index)
                if known and self._committed_in[index] < term and _entry(master, index) != known:
                    raise Violation(f"{master.id} leads in term {term} without the committed entry {index}")
        if self.leader_of_term[term] != master.id:
            raise Violation(f"{master.id} leads in term {term}, and so did {self.leader_of_term[term]}")
        others = [other for other in self._world.masters.values() if other.consensus and other.consensus.is_raft_leader]
        holders = [other.id for other in others if not other.is_busy and _holds_lease(other)] if others[1:] else []
        if len(holders) > 1:
            raise Violation(f"{' and '.join(holders)} hold the lease at the same time")

    def started(self, master: Master) -> None:
        """Check that a restart kept every entry that was durable and is committed."""
        consensus = master.consensus
        assert consensus is not None
        self._seen_commit[master.id] = consensus.commit_index
        raft_log = master.raft_log
        held = [(index, term, raft_log.term_at(index - 1), command) for command, index, term in list(raft_log)]
        self._match_logs(master, held)
        durable = self._durable_term.setdefault(master.disk, {})
        for index in [index for index in durable if index <= consensus.commit_index]:
            del durable[index]
        for index, term in durable.items():
            known = self.committed.get(index)
            if known is not None and known[0] == term and _entry(master, index) != known:
                raise Violation(f"{master.id} lost entry {index} of term {term}, durable and committed, by a restart")

    def state_of_log(self) -> tuple[State, Counter[str]]:
        """Apply the committed entries. Return the state, and how often each request id was applied."""
        state, applied = State(), Counter[str]()
        # Every log starts with the same entry 1.
        for index in range(2, self._last_committed + 1):
            if index not in self.committed:
                raise Violation(f"nobody has seen the committed entry {index}")
            entry = self.committed[index][1]
            if entry == NO_OP:
                continue
            transition = apply_bytes(state, payload_of(entry), index, time_of(entry))
            if transition.records:
                applied[command_pb2.Command.FromString(payload_of(entry)).request_id] += 1
            state = transition.state
        return state, applied

    def finish(self, acknowledged: dict[str, int], denied: set[str], history: list[Operation], initial: float) -> None:
        """Check the final invariants, after all masters have applied everything."""
        expected, applied = self.state_of_log()
        validate(expected)
        encoded = encode_snapshot(expected)
        for master in self._world.members():
            assert master.consensus is not None
            if encode_snapshot(master.consensus.state) != encoded:
                raise Violation(f"the state of {master.id} is not what the committed entries give")
        for request_id, index in acknowledged.items():
            kept = expected.results.get(request_id)
            if kept is None or kept.index != index:
                found = kept and kept.index
                raise Violation(f"{request_id} was acknowledged at {index}, and the log has it at {found}")
        for request_id, count in applied.items():
            if request_id and count > 1:
                raise Violation(f"{request_id} was applied {count} times")
            if request_id in denied:
                raise Violation(f"{request_id} was applied, though its client heard that it never would be")
        violation = find_violation(_without_unseen(history), initial)
        if violation is not None:
            lines = "\n".join(f"    {operation}" for operation in violation)
            raise Violation(f"the history of {violation[0].key} is not linearizable:\n{lines}")


def _entry(master: Master, index: int) -> tuple[int, bytes] | None:
    raft_log = master.raft_log
    position = index - raft_log[0][1]
    if not 0 <= position < len(raft_log):
        return None
    command, _, term = raft_log[position]
    return term, command


def _show(entry: tuple[int, bytes]) -> str:
    return f"an entry of term {entry[0]} with {len(entry[1])} bytes"


def _holds_lease(master: Master) -> bool:
    outer, master.world.running = master.world.running, master
    try:
        return master.consensus is not None and master.consensus.has_lease
    finally:
        master.world.running = outer


def _without_unseen(history: list[Operation]) -> list[Operation]:
    """Drop unanswered writes whose values were never read. They can always be treated as not having happened."""
    read = {(operation.key, operation.value) for operation in history if not operation.is_write}
    return [
        operation
        for operation in history
        if operation.returned != float("inf") or (operation.key, operation.value) in read
    ]
