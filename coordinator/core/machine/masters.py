"""Commands that change the masters. See coordinator/core/raft/protocol/voters.py for their effect on quorums."""

from __future__ import annotations

from google.protobuf.message import DecodeError

from coordinator.api.v1 import command_pb2
from coordinator.common.model import AdmittedMaster
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.core.machine.draft import Draft


def admit_master(draft: Draft, command: command_pb2.AdmitMaster) -> None:
    """Replace a master's voting disk. This must refuse only commands for which `admission` returns None."""
    if not (command.master_id and command.disk_id):
        raise Refused(RefusalReason.INVALID, "AdmitMaster requires master_id and disk_id")
    draft.masters = draft.masters.set(
        command.master_id,
        AdmittedMaster(command.master_id, command.disk_id, command.peer_address, draft.time_ms),
    )
    where = f" at {command.peer_address}" if command.peer_address else ""
    draft.record("master", command.master_id, f"promoted to voter (disk {command.disk_id}){where}")


_TAG = bytes((0x82, 0x05))
"""The wire tag of `Command.admit_master` (field 80), verified by a test."""


def admission(payload: bytes) -> tuple[str, str] | None:
    """Return (master id, disk id) of a serialized AdmitMaster. Other commands return None, usually without parsing."""
    if _TAG not in payload:
        return None
    try:
        command = command_pb2.Command.FromString(payload)
    except DecodeError:
        return None
    if command.WhichOneof("operation") != "admit_master":
        return None
    admitted = command.admit_master
    return (admitted.master_id, admitted.disk_id) if admitted.master_id and admitted.disk_id else None
