"""Estimate the tokens of a thread's message. Pure. budget.py decides with these sizes how much a model gets."""

from __future__ import annotations

from coordinator.api.v1.thread_pb2 import Attachment, ThreadEvent
from coordinator.features.blobs.reference import parse_reference
from worker_agent.common.conversation.budget import FILE_TOKENS, MESSAGE_TOKENS, TOKEN_BYTES, text_tokens

TEXT_FILE_CHARS_MAX = 200_000
"""How much of an attached file's text a model gets."""


def part_sizes(message: ThreadEvent) -> list[int]:
    """Return the estimated tokens of each part of a message: its text, its tool calls and its files."""
    sizes = [text_tokens(message.text)]
    if message.tool_calls:
        sizes += [text_tokens(call.arguments) + MESSAGE_TOKENS for call in message.tool_calls]
    if message.attachments:
        sizes += map(_file_tokens, message.attachments)
    return sizes


def is_text_file(media_type: str) -> bool:
    """Return whether a model gets an attachment of this type as text."""
    media_type = media_type.lower()
    return media_type.startswith("text/") or media_type == "application/json"


def _file_tokens(attachment: Attachment) -> int:
    reference = parse_reference(attachment.reference)
    if reference and is_text_file(attachment.media_type):
        return min(reference.size_bytes, TEXT_FILE_CHARS_MAX) // TOKEN_BYTES
    return FILE_TOKENS
