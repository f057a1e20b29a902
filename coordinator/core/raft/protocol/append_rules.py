"""Validate and adjust AppendEntries on a follower.

A follower truncates its log only on a conflict (storage/log.py), so entries beyond the end of an append may not
exist on the leader. The message's commit index is therefore capped at the last index that the message covers. A message
that starts below the follower's commit index is trimmed to start there, since committed entries always match.
"""

from __future__ import annotations

from coordinator.common.model.errors import CorruptData
from coordinator.core.raft.protocol.entry import NO_OP, is_command
from coordinator.core.raft.storage.log import RaftLog
from coordinator.core.raft.transport.frames import Message, ProtocolViolation


def adjust_append(message: Message, raft_log: RaftLog, commit_index: int, leader_id: str) -> None:
    """Adjust an AppendEntries message in place so that this follower can safely process it.

    Raises ProtocolViolation if it is malformed, and CorruptData if it conflicts with a committed entry.
    """
    previous, entries = message["prevLogIdx"], message["entries"]
    for offset, (command, index, term) in enumerate(entries):
        if term > message["term"]:
            raise ProtocolViolation(f"entry {index} of term {term} from a leader of term {message['term']}")
        if index != previous + 1 + offset:
            raise ProtocolViolation(f"got entry {index}, expected {previous + 1 + offset}")
        if command != NO_OP and not is_command(command):
            raise ProtocolViolation(f"entry {index} has an unknown type or size")
    if previous < commit_index:
        for _, index, term in entries:
            local_term = raft_log.term_at(index) if index <= commit_index else None
            if local_term is not None and local_term != term:
                raise CorruptData(
                    f"leader {leader_id} has entry {index} in term {term}, but this master committed it in term "
                    f"{local_term}: one of them lost its disk; move that master's data directory away and run "
                    "`clusterctl masters replace` for it"
                )
        message["entries"] = entries = [entry for entry in entries if entry[1] > commit_index]
        message["prevLogIdx"] = previous = commit_index
        message["prevLogTerm"] = raft_log.term_at(commit_index)
    message["commit_index"] = min(message["commit_index"], previous + len(entries))
