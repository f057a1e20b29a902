"""Let an adapter resume a long step, such as the run of a graph, from the checkpoints of its framework.

The adapter stores its checkpoints as *notes*, and splits the step into *parts* that count their calls separately.

The invariant: a replay has to match neither a note nor the calls in a part, because the framework decides from its
checkpoint which parts run again.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from worker_agent.common.protocol.requests import JournalEntry
from worker_agent.runtime.replay.emitter import Emitter
from worker_agent.runtime.replay.entries.paths import note_path
from worker_agent.runtime.replay.entries.records import CallRecord, Logs
from worker_agent.runtime.replay.fatal import RequiredRequests
from worker_agent.runtime.replay.journal import Journal
from worker_agent.runtime.replay.matching import Matcher, now_ms
from worker_agent.runtime.replay.scopes import Scopes
from worker_agent.runtime.replay.writer import JournalWriter


class Progress:
    """Stores an adapter's checkpoints (*notes*) in the journal, and splits running steps into named parts."""

    def __init__(
        self,
        *,
        requests: RequiredRequests,
        journal: Journal,
        scopes: Scopes,
        emitter: Emitter,
        writer: JournalWriter,
        matcher: Matcher,
    ) -> None:
        self._requests = requests
        self._journal = journal
        self._scopes = scopes
        self._emitter = emitter
        self._writer = writer
        self._matcher = matcher

    async def note(
        self,
        topic: str,
        number: int,
        *,
        name: str,
        text: str,
        logs: Logs,
        is_progress: bool,
        events: Sequence[JournalEntry],
        work_started_ms: int,
    ) -> None:
        """Durably record a running step's progress as note `number` of a topic. `Adapter.note` has the arguments."""
        record = CallRecord(
            "step",
            path=note_path(topic, number),
            name=name,
            role="work" if work_started_ms else "bookkeeping",
            value=await self._requests.store(text),
            started_ms=work_started_ms or now_ms(),
            logs=logs,
            events=await self._requests.store_files(events),
            is_progress=is_progress,
        )
        await self._matcher.end(record, write=self._writer.flush)

    async def notes(self, topic: str) -> list[str]:
        """Return the JSON texts that earlier attempts have recorded on a topic with `note`, oldest first."""
        texts: list[str] = []
        while True:
            record = self._journal.unmatched.pop(note_path(topic, len(texts)), None)
            if record is None:
                return texts
            texts.append(await self._requests.load(record))

    def divide(self, name_part: Callable[[], str], kept_output: list[int]) -> Callable[[str], list[int]]:
        """Split the running step into named parts, each with its own call counters.

        See `Adapter.divide`. Return a function that ends the parts whose names have a given prefix, and returns their
        output indexes.
        """
        step = self._scopes.current()
        self._emitter.keep(kept_output)
        step.name_part = name_part
        step.is_covered = True

        def end_parts(name_prefix: str) -> list[int]:
            output = []
            for name in list(step.parts):
                if name.startswith(name_prefix):
                    part = step.parts.pop(name)
                    self._journal.discard_inside(part.path)
                    output += part.output
            return output

        return end_parts
