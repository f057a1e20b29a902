"""Commands that change the masters. See coordinator/core/raft/protocol/voters.py for their effect on quorums."""

from __future__ import annotations

from google.protobuf.message import DecodeError

from coordinator.api.v1 import command_pb2
from coordinator.common.model import AdmittedMaster, Members
from coordinator.common.model.codec import member_from_proto
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.core.machine.draft import Draft
from coordinator.core.machine.state import MembersChanged


def admit_master(draft: Draft, command: command_pb2.AdmitMaster) -> None:
    """Record the id of the data directory (disk) with which a master may vote, replacing any earlier one.

    Raft acts on the entry before it is applied, so this may refuse only commands for which `admission` returns None.
    """
    if not (command.master_id and command.disk_id):
        raise Refused(RefusalReason.INVALID, "AdmitMaster requires master_id and disk_id")
    draft.masters = draft.masters.set(
        command.master_id, AdmittedMaster(command.master_id, command.disk_id, draft.time_ms)
    )
    is_learner = any(each.id == command.master_id and not each.is_voter for each in draft.members)
    what = "has caught up" if is_learner else "promoted to voter"
    draft.record("master", command.master_id, f"{what} (disk {command.disk_id})")


def set_members(draft: Draft, command: command_pb2.SetMembers) -> None:
    """Replace the list of masters. This never refuses, because the entry took effect when it entered the log."""
    draft.members = tuple(map(member_from_proto, command.members))
    draft.changes.append(MembersChanged())
    # Events are replicated state, so masters of two releases must write the same text.
    role = "standby" if draft.cluster_version >= 3 else "learner"
    names = (each.id if each.is_voter else f"{each.id} ({role})" for each in draft.members)
    draft.record("master", "cluster", f"the masters are {', '.join(names)}")


def _wire_tag(command: command_pb2.Command) -> bytes:
    """Return the tag of a command's operation, which must be empty."""
    empty_length = b"\x00"
    return command.SerializeToString().removesuffix(empty_length)


_TAG = _wire_tag(command_pb2.Command(admit_master=command_pb2.AdmitMaster()))
_MEMBERS_TAG = _wire_tag(command_pb2.Command(set_members=command_pb2.SetMembers()))


def admission(payload: bytes) -> tuple[str, str] | None:
    """Return (master id, disk id) of a serialized AdmitMaster. Other commands return None, usually without parsing."""
    if _TAG not in payload:
        return None
    admitted = _parse(payload).admit_master
    return (admitted.master_id, admitted.disk_id) if admitted.master_id and admitted.disk_id else None


def members_in(payload: bytes) -> Members:
    """Return the masters of a serialized SetMembers. Other commands return none, usually without parsing."""
    return tuple(map(member_from_proto, _parse(payload).set_members.members)) if _MEMBERS_TAG in payload else ()


def _parse(payload: bytes) -> command_pb2.Command:
    try:
        return command_pb2.Command.FromString(payload)
    except DecodeError:
        return command_pb2.Command()
