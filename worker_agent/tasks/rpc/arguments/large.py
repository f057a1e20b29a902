"""Validate arguments that arrive as a blob, and keep that blob for its task.

The parts stay compressed until they reach a checker process of their own, so ordinary checks never wait for these. One
check runs at a time, which bounds the memory.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from coordinator.api.v1.blob_pb2 import BlobHolder
from coordinator.api.v1.task_pb2 import TaskSubmission
from coordinator.common.model.errors import InvalidArguments, Refused
from coordinator.features.blobs.reference import Reference
from coordinator.features.blobs.remote import RemoteBlobs
from coordinator.features.blobs.transfer import WINDOW
from worker_agent.common.fair_lock import FairLock
from worker_agent.tasks.rpc.arguments.process import CheckerProcess
from worker_agent.tasks.rpc.arguments.schema import CompressedText


class LargeArguments:
    """Validates task arguments that were uploaded as blobs, one submission at a time and fairly among users."""

    def __init__(self, blobs_of: Callable[[str], RemoteBlobs]) -> None:
        self._blobs_of = blobs_of
        self._process = CheckerProcess()
        self._fair_lock = FairLock()

    async def close(self) -> None:
        """Stop the checker process."""
        await self._process.close()

    async def find_problem(self, submission: TaskSubmission, schema: str, found: tuple[str, Reference, str]) -> str:
        """Return why the arguments are invalid, or "" after making the task a holder of their blob.

        Raises the errors of the blob service.

        `found` is the result of `split_reference`. The blob must be the submission's user's, so a caller cannot use
        another's.
        """
        store = self._blobs_of(submission.user)
        before, reference, after = found
        generation = submission.generation if submission.HasField("generation") else None
        try:
            # First, so that a shard that is down fails here and not while the others wait for the lock.
            await store.hold(reference, generation=generation)
            async with self._fair_lock.hold(submission.user):
                text = CompressedText(before, reference, await _read_parts(store, reference), after)
                problem = await self._process.find_problem(schema, text, reference.size_bytes)
                if not problem and submission.kept_key.is_bound:
                    submission.kept_key.arguments_digest = await self._process.digest(text, reference.size_bytes)
                del text  # Before the next check reads its parts.
            if problem:
                return problem
            await store.hold(reference, BlobHolder(task_id=submission.id))
        except Refused as error:
            raise InvalidArguments(f"cannot read the arguments of {submission.name}: {error}") from None
        return ""


async def _read_parts(store: RemoteBlobs, reference: Reference) -> list[bytes]:
    parts: list[bytes] = []
    for start in range(0, reference.parts, WINDOW):
        indexes = range(start, min(start + WINDOW, reference.parts))
        parts += await asyncio.gather(*(store.read_part(reference.id, index) for index in indexes))
    return parts
