"""The peer wire format: framing, and conversion between PySyncObj's message dictionaries and PeerFrame. No I/O.

A frame is a 4-byte big-endian length followed by a PeerFrame. Length 0 is a keepalive. Nothing is ever unpickled: the
one PySyncObj message that would need it (`transmission`, a log entry split into parts) is rejected.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from google.protobuf.message import DecodeError

from coordinator.api.v1 import peer_pb2

FRAME_BYTES_MAX = 16 << 20
"""Maximum frame size after the handshake. It fits a full AppendEntries batch plus the largest command."""
HELLO_BYTES_MAX = 4 << 10
"""Maximum frame size before the handshake, so that an unidentified client cannot make a master buffer 16 MiB."""
PROTOCOL_VERSION = 1

Message = dict[str, Any]
"""A PySyncObj message: `type` plus fields (see `__onMessageReceived` in pysyncobj/syncobj.py)."""


class ProtocolViolation(Exception):
    """A peer sent an invalid message. Its connection is closed."""


def pack(frame: peer_pb2.PeerFrame) -> bytes:
    """Serialize a frame with its length prefix. Raises ValueError if it exceeds FRAME_BYTES_MAX."""
    body: bytes = frame.SerializeToString()
    if len(body) > FRAME_BYTES_MAX:
        raise ValueError(f"frame of {len(body)} bytes exceeds the limit of {FRAME_BYTES_MAX}")
    return len(body).to_bytes(4, "big") + body


KEEP_ALIVE = (0).to_bytes(4, "big")
"""The keepalive sent on an idle connection: a frame of length 0."""


class FrameSplitter:
    """Splits a connection's byte stream into frames.

    Invariant: buffers at most `bytes_max` + 4 bytes, plus the data of one read.
    """

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self._buffer = bytearray()

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Buffer `data` and yield each complete frame body. Raises ProtocolViolation for an oversized frame."""
        self._buffer += data
        start = 0
        try:
            while len(self._buffer) - start >= 4:
                length = int.from_bytes(self._buffer[start : start + 4], "big")
                if length > self.bytes_max:
                    raise ProtocolViolation(f"frame of {length} bytes exceeds the limit of {self.bytes_max}")
                if len(self._buffer) - start - 4 < length:
                    break
                body = bytes(self._buffer[start + 4 : start + 4 + length])
                start += 4 + length
                yield body
        finally:
            del self._buffer[:start]


def parse(body: bytes) -> peer_pb2.PeerFrame:
    """Parse a frame body. Raises ProtocolViolation if it is malformed."""
    try:
        frame: peer_pb2.PeerFrame = peer_pb2.PeerFrame.FromString(body)
    except DecodeError:
        raise ProtocolViolation(f"malformed PeerFrame ({len(body)} bytes)") from None
    return frame


def to_frame(message: Message) -> peer_pb2.PeerFrame:
    """Convert a message and its clock reading to a frame. Raises ValueError for an unsupported message."""
    frame = _unstamped_frame(message)
    if "clock" in message:
        frame.clock.CopyFrom(message["clock"])
    return frame


def _unstamped_frame(message: Message) -> peer_pb2.PeerFrame:
    match message["type"]:
        case "append_entries" if "transmission" in message:
            raise ValueError("PySyncObj's split entries are pickles and cannot be sent")
        case "append_entries" if "serialized" in message:
            return peer_pb2.PeerFrame(install_snapshot=_install_snapshot(message))
        case "append_entries":
            entries = [
                peer_pb2.LogEntry(index=index, term=term, command=command)
                for command, index, term in message["entries"]
            ]
            return peer_pb2.PeerFrame(
                append_entries=peer_pb2.AppendEntries(
                    term=message["term"],
                    commit_index=message["commit_index"],
                    previous_log_index=message["prevLogIdx"],
                    previous_log_term=message["prevLogTerm"],
                    entries=entries,
                    sent_at_us=message["sent_at_us"],
                )
            )
        case "next_node_idx":
            return peer_pb2.PeerFrame(next_node_index=_append_response(message))
        case "request_vote" | "pre_vote" | "pre_vote_answer" | "response_vote" | "timeout_now":
            return _election_frame(message)
        case "apply_command":
            command = peer_pb2.ApplyCommand(command=message["command"], request_id=message.get("request_id", 0))
            return peer_pb2.PeerFrame(apply_command=command)
        case "apply_command_response":
            return peer_pb2.PeerFrame(
                apply_command_response=peer_pb2.ApplyCommandResponse(
                    request_id=message["request_id"],
                    error=message.get("error"),
                    log_index=message.get("log_idx", 0),
                    log_term=message.get("log_term", 0),
                )
            )
        case other:
            raise ValueError(f"PySyncObj's message {other!r} has no frame")


def _election_frame(message: Message) -> peer_pb2.PeerFrame:
    match message["type"]:
        case "request_vote":
            return peer_pb2.PeerFrame(
                request_vote=peer_pb2.RequestVote(
                    term=message["term"],
                    last_log_index=message["last_log_index"],
                    last_log_term=message["last_log_term"],
                    is_transfer=message["is_transfer"],
                )
            )
        case "pre_vote":
            return peer_pb2.PeerFrame(
                pre_vote=peer_pb2.PreVote(
                    term=message["term"],
                    last_log_index=message["last_log_index"],
                    last_log_term=message["last_log_term"],
                )
            )
        case "pre_vote_answer":
            return peer_pb2.PeerFrame(
                pre_vote_answer=peer_pb2.PreVoteAnswer(
                    term=message["term"], is_granted=message["is_granted"], voter_term=message["voter_term"]
                )
            )
        case "response_vote":
            return peer_pb2.PeerFrame(response_vote=peer_pb2.ResponseVote(term=message["term"]))
        case other:
            assert other == "timeout_now"
            return peer_pb2.PeerFrame(timeout_now=peer_pb2.TimeoutNow(term=message["term"]))


def _append_response(message: Message) -> peer_pb2.NextNodeIndex:
    return peer_pb2.NextNodeIndex(
        next_node_index=message["next_node_idx"],
        reset=message["reset"],
        success=message["success"],
        term=message["term"],
        sent_at_us=message["sent_at_us"],
        is_learner=message["is_learner"],
    )


def _install_snapshot(message: Message) -> peer_pb2.InstallSnapshot:
    frame = peer_pb2.InstallSnapshot(
        term=message["term"], commit_index=message["commit_index"], sent_at_us=message["sent_at_us"]
    )
    if message["serialized"]:
        frame.data, frame.is_first, frame.is_last = message["serialized"]
    else:
        frame.is_empty = True
    return frame


def _append_message(append: peer_pb2.AppendEntries) -> Message:
    return {
        "type": "append_entries",
        "term": append.term,
        "commit_index": append.commit_index,
        "prevLogIdx": append.previous_log_index,
        "prevLogTerm": append.previous_log_term,
        "entries": [(entry.command, entry.index, entry.term) for entry in append.entries],
        "sent_at_us": append.sent_at_us,
    }


def _append_response_message(response: peer_pb2.NextNodeIndex) -> Message:
    return {
        "type": "next_node_idx",
        "next_node_idx": response.next_node_index,
        "reset": response.reset,
        "success": response.success,
        "term": response.term,
        "sent_at_us": response.sent_at_us,
        "is_learner": response.is_learner,
    }


def to_message(frame: peer_pb2.PeerFrame) -> Message | None:
    """Convert a frame to a message, with any clock reading under the key `clock`.

    Returns None for a keepalive. Raises ProtocolViolation for a repeated hello.
    """
    message = _unstamped_message(frame)
    if message is not None and frame.HasField("clock"):
        message["clock"] = frame.clock
    return message


def _unstamped_message(frame: peer_pb2.PeerFrame) -> Message | None:
    match frame.WhichOneof("message"):
        case None:
            return None
        case "append_entries":
            return _append_message(frame.append_entries)
        case "install_snapshot":
            chunk = frame.install_snapshot
            return {
                "type": "append_entries",
                "term": chunk.term,
                "commit_index": chunk.commit_index,
                "serialized": None if chunk.is_empty else (chunk.data, chunk.is_first, chunk.is_last),
                "sent_at_us": chunk.sent_at_us,
            }
        case "next_node_index":
            return _append_response_message(frame.next_node_index)
        case "request_vote" | "pre_vote" | "pre_vote_answer" | "response_vote" | "timeout_now":
            return _election_message(frame)
        case "apply_command":
            command: Message = {"type": "apply_command", "command": frame.apply_command.command}
            if frame.apply_command.request_id:
                command["request_id"] = frame.apply_command.request_id
            return command
        case "apply_command_response":
            response = frame.apply_command_response
            message: Message = {"type": "apply_command_response", "request_id": response.request_id}
            if response.HasField("error"):
                message["error"] = response.error
            else:
                message |= {"log_idx": response.log_index, "log_term": response.log_term}
            return message
        case other:
            raise ProtocolViolation(f"unexpected {other} after the handshake")


def _election_message(frame: peer_pb2.PeerFrame) -> Message:
    match frame.WhichOneof("message"):
        case "request_vote":
            request = frame.request_vote
            return {
                "type": "request_vote",
                "term": request.term,
                "last_log_index": request.last_log_index,
                "last_log_term": request.last_log_term,
                "is_transfer": request.is_transfer,
            }
        case "pre_vote":
            pre_vote = frame.pre_vote
            return {
                "type": "pre_vote",
                "term": pre_vote.term,
                "last_log_index": pre_vote.last_log_index,
                "last_log_term": pre_vote.last_log_term,
            }
        case "pre_vote_answer":
            response = frame.pre_vote_answer
            return {
                "type": "pre_vote_answer",
                "term": response.term,
                "is_granted": response.is_granted,
                "voter_term": response.voter_term,
            }
        case "response_vote":
            return {"type": "response_vote", "term": frame.response_vote.term}
        case other:
            assert other == "timeout_now"
            return {"type": "timeout_now", "term": frame.timeout_now.term}
