"""Keep a thread's rows about the open workspace, and tell its model of discarded files (common/discarded_files.py)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any
from uuid import uuid4

from langchain_core.messages import BaseMessage, HumanMessage
from langgraph.channels import BinaryOperatorAggregate, DeltaChannel
from langgraph.channels.transcript import TranscriptChannel

from worker_agent.integrations.common.discarded_files import describe_discarded, find_discarded
from worker_agent.integrations.langgraph.run import GraphRun
from worker_agent.integrations.langgraph.thread import Row, ThreadIndex


async def check_files(run: GraphRun) -> list[str]:
    """Return the files that the last run has changed in vain, and record them for the turns of a thread."""
    paths = await find_discarded(run.adapter.ctx, run.thread.unsaved_files)
    turn = run.thread.turn_of(run.thread.find("files", "", "")[-1]) if paths else None
    if turn:
        await run.record([Row("discarded", namespace="", id="", info=[turn.turn_position, paths], refs={})])
    return paths


def notes_by_turn(thread: ThreadIndex) -> dict[int, str]:
    """Return the notes on discarded files, by the position of the turn that has changed them."""
    found = [row.info for row in thread.find("discarded", "", "")]
    return {position: describe_discarded(paths) for position, paths in found}


def add_note(paths: list[str], channels: Mapping[str, Any]) -> set[str]:
    """Add the note to a conversation outside a thread. Return the names of the channels that have changed."""
    channel = channels.get("messages")
    if not isinstance(channel, BinaryOperatorAggregate | DeltaChannel | TranscriptChannel):
        return set()
    messages = channel.get() if channel.is_available() else None
    if not messages or not isinstance(messages, list) or not isinstance(messages[-1], BaseMessage):
        return set()
    channel.update([[HumanMessage(describe_discarded(paths), id=str(uuid4()))]])
    return {"messages"}
