"""Keep a thread's earlier turns from every model, once its agent's conversation has been deleted.

Deleting the framework's own messages is not enough. The thread's summary would stay, and a later one would be written
from the transcript. So a summary without content covers those turns, which the user still sees.
"""

from __future__ import annotations

from coordinator.api.v1.thread_pb2 import Thread, ThreadPage
from coordinator.apps.threads.spans import span_of_turns
from worker_agent.common.conversation.history import CLEARED, turns_of
from worker_agent.errors import StaleRead
from worker_agent.integrations.common.versions import began_since
from worker_agent.runtime.history import ThreadReading
from worker_agent.sdk.adapter import Adapter
from worker_agent.sdk.internals import Internals
from worker_agent.sdk.threads import summary_entry, write_entries

READS_MAX = 5
"""Each read checks the write before it, which the owner drops if another summary or a rewind has come first."""


async def forget_earlier_turns(adapter: Adapter) -> None:
    """Take the summary, and the turns that have ended before the current one, out of the history of its thread."""
    ctx = adapter.ctx
    if not ctx.thread or not began_since(ctx, cluster_version=3):
        return
    replay = Internals(ctx).replay
    for _ in range(READS_MAX):
        reading = ThreadReading(replay, ctx.thread.id, "history")
        await reading.begin("clear")
        while reading.has_more:
            await reading.read_more()
        snapshot = reading.snapshot

        covered: set[int] = set()
        for turn in turns_of(reading.events, own_turns=(), left_out=snapshot.left_out):
            if turn.position < adapter.turn_position and turn.turn_positions.isdisjoint(snapshot.open_positions):
                covered.update(turn.turn_positions)
        if not covered and reading.summary.text in ("", CLEARED):
            return

        covers = span_of_turns(reading.events, covered, reading.summary.covers)
        thread = Thread(id=ctx.thread.id, length=snapshot.length, last_summary=snapshot.last_summary)
        await write_entries(replay, "clear history", None, [summary_entry(ThreadPage(thread=thread), CLEARED, covers)])
    raise StaleRead(f"thread {ctx.thread.id!r} kept changing while its conversation was cleared; clear it again")
