"""The calls about one user's threads. The client and the gateway share them."""

from __future__ import annotations

import secrets
from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from copy import copy
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from xxhash import xxh3_128

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.catalog_pb2 import Catalog
from coordinator.api.v1.thread_pb2 import (
    Attachment,
    Thread,
    ThreadEvent,
    ThreadHeard,
    ThreadList,
    ThreadListRange,
    ThreadMatches,
    ThreadPage,
    ThreadRange,
    ThreadRewind,
)
from coordinator.apps.threads import model
from coordinator.apps.threads.controls import may_stop_or_answer
from coordinator.apps.threads.regeneration import add_earlier_arguments, repeatable_names
from coordinator.apps.threads.search import new_search
from coordinator.common.model.errors import InvalidRequest, RefusalReason, Refused, TaskFinished, TaskNotFound
from coordinator.common.model.keys import check_key, key_hash
from coordinator.features.blobs import transfer
from coordinator.features.blobs.reference import PAYLOAD_INLINE_BYTES_MAX
from coordinator.fleet.tasks.waits import new_answer

if TYPE_CHECKING:  # Handler processes import this module, and would otherwise load gRPC and TLS for nothing.
    from coordinator.fleet.tasks.router import TaskRouter


class File(NamedTuple):
    """An attachment to post: its content, or an HTTP address that the model's provider fetches."""

    content: bytes | str
    media_type: str
    """Such as "image/png"."""
    filename: str = ""


class ThreadCalls:
    """Has the router's permissions. Methods raise Refused for an unknown thread, and the router's errors.

    Args:
        takes_plain_json: All arguments have been parsed from JSON, so they need no conversion.
    """

    def __init__(
        self, router: TaskRouter, user: str, *, retries_when_busy: bool = False, takes_plain_json: bool = False
    ) -> None:
        check_key(user, "user")
        self._retries_when_busy = retries_when_busy
        self._takes_plain_json = takes_plain_json
        self.router = router
        self.user = user

    async def _call(self, method: str, request: Any) -> Any:
        request.user = self.user
        return await self.router.call_at(key_hash(self.user), method, request)

    async def list(self, start: str = "", limit: int = 0) -> ThreadList:
        """Return a page of the threads, the most recently updated one first."""
        request = task_pb2.ListThreadsRequest(range=ThreadListRange(start=start, limit=limit))
        response: task_pb2.ListThreadsResponse = await self._call("ListThreads", request)
        return response.page

    async def read(
        self, thread: str, *, after: int | None = None, before: int = 0, limit: int = 0, view: model.View = "all"
    ) -> ThreadPage:
        """Return the first events after a position, or else the last ones."""
        try:
            wanted = ThreadRange(
                thread=model.check_thread_id(thread), after=after, before=before, limit=limit, view=view
            )
        except TypeError, ValueError:
            raise InvalidRequest(f"invalid range: after={after}, before={before}, limit={limit}; use counts") from None
        return await self.read_range(wanted)

    async def read_range(self, wanted: ThreadRange) -> ThreadPage:
        """Like `read`, with all options."""
        response: task_pb2.ReadThreadResponse = await self._call("ReadThread", task_pb2.ReadThreadRequest(range=wanted))
        return response.page

    async def search(self, query: str, *, thread: str = "", start: str = "", limit: int = 0) -> ThreadMatches:
        """Return a page of the messages that contain all words of a query. Even an empty page may have a `next`."""
        request = task_pb2.SearchThreadsRequest(search=new_search(query, thread=thread, start=start, limit=limit))
        response: task_pb2.SearchThreadsResponse = await self._call("SearchThreads", request)
        return response.page

    async def set_title(self, thread: str, title: str) -> Thread:
        """Change a thread's title."""
        return await self._update(thread, task_pb2.UpdateThreadRequest(title=model.check_title(title)))

    async def rewind(self, thread: str, rewind: ThreadRewind) -> Thread:
        """Rewind or reset a thread without starting a turn."""
        return await self._update(thread, task_pb2.UpdateThreadRequest(rewind=rewind, id=secrets.token_hex(12)))

    async def report_heard(self, thread: str, position: int, text: str) -> None:
        """Record that only `text` was heard of the reply to the message at a position. The latest report counts."""
        await self._update(thread, task_pb2.UpdateThreadRequest(heard=ThreadHeard(position=position, text=text)))

    async def _update(self, thread: str, request: task_pb2.UpdateThreadRequest) -> Thread:
        request.thread = model.check_thread_id(thread)
        response: task_pb2.UpdateThreadResponse = await self._call("UpdateThread", request)
        return response.thread

    async def delete(self, thread: str) -> None:
        """Delete a thread, if it exists, and cancel its turns."""
        await self._call("DeleteThread", task_pb2.DeleteThreadRequest(thread=model.check_thread_id(thread)))

    @asynccontextmanager
    async def permit_turn(self, task: str, thread: str, *, text: str, message_id: str) -> AsyncIterator[ThreadCalls]:
        """Like `TaskRouter.permit_turn`, for a message that is about to be posted. Raises TooBusy."""
        try:
            turn = task_pb2.TaskSubmission(name=task, user=self.user, thread=thread, idempotency_key=message_id)
        except ValueError:
            raise InvalidRequest("the task's name, the thread's id and the message's id must be valid UTF-8") from None
        async with self._router_for(text).permit_turn(turn) as router:
            yield ThreadCalls(router, self.user, takes_plain_json=self._takes_plain_json)

    def _router_for(self, text: str) -> TaskRouter:
        return self.router.unthrottled() if may_stop_or_answer(text) else self.router

    async def post(
        self,
        task: str,
        thread: str,
        text: str,
        files: Sequence[File] = (),
        *,
        message_id: str = "",
        arguments: Mapping[str, Any] | None = None,
        options: task_pb2.TaskSubmission | None = None,
        rewind: ThreadRewind | None = None,
    ) -> task_pb2.SubmitOutcome:
        """Store a user's message, and submit its turn with any `options`. The outcome has the message's position.

        With a `rewind`, this is an edit: the same write supersedes the turns from that one on.
        """
        model.check_attachment_sizes([len(each.content) for each in files])
        blobs = self.router.blobs(self.user)
        try:
            message = ThreadEvent(id=message_id, text=text)
            message.attachments.extend(Attachment(media_type=each.media_type, filename=each.filename) for each in files)
        except TypeError, ValueError:
            raise InvalidRequest("the message's text, id, media types and file names must be valid strings") from None
        for attachment, (content, _, _) in zip(message.attachments, files, strict=True):
            if isinstance(content, str):
                attachment.url = content
            else:
                attachment.reference = str(await transfer.upload(blobs, content))
        if message_id and files:
            options = copy(options) if options else task_pb2.TaskSubmission()
            options.files_digest = _digest_contents(files)
        submit = partial(self._submit, task, thread, message, arguments=arguments, options=options, rewind=rewind)
        return await self.router.catalog.submit_with_definition(task, submit)

    async def regenerate(
        self,
        task: str,
        thread: str,
        rewind: ThreadRewind,
        *,
        arguments: Mapping[str, Any] | None = None,
        options: task_pb2.TaskSubmission | None = None,
    ) -> task_pb2.SubmitOutcome:
        """Rewind a thread, and post the message at that position again. Repeating the call returns the same turn.

        The arguments that are not passed again are those of the message's earlier turn.
        """
        page = await self.read(thread, before=rewind.position + 1, limit=1)
        message = model.message_to_repeat(page, rewind.position)
        submit = partial(self._submit, task, thread, message, arguments=arguments, options=options, rewind=rewind)
        return await self.router.catalog.submit_with_definition(task, partial(submit, repeated=page.events[-1]))

    async def _submit(
        self,
        task: str,
        thread: str,
        message: ThreadEvent,
        catalog: Catalog,
        *,
        arguments: Mapping[str, Any] | None,
        options: task_pb2.TaskSubmission | None,
        rewind: ThreadRewind | None,
        repeated: ThreadEvent | None = None,
    ) -> task_pb2.SubmitOutcome:
        model.check_thread_id(thread)  # Before an upload, not after it.
        encoded = model.turn_arguments(catalog, task, message, arguments, is_plain=self._takes_plain_json)
        names = repeatable_names(catalog, task, arguments or ())
        if repeated:
            omitted = repeatable_names(catalog, task, set(repeated.argument_names) - set(names))
            if omitted:
                encoded = add_earlier_arguments(encoded, await self._read_arguments(repeated.turn), omitted)
                names += omitted
        # Large arguments never enter the submission, because protobuf keeps the memory of a field that is replaced.
        encoded = await transfer.store_value(self.router.blobs(self.user), encoded, PAYLOAD_INLINE_BYTES_MAX)
        submission = model.turn_submission(
            task, message, user=self.user, thread=thread, arguments=encoded, rewind=rewind
        )
        submission.message.argument_names.extend(names)
        submission.MergeFrom(options or task_pb2.TaskSubmission())
        submission.is_interactive = True
        router = self._router_for(message.text)
        if self._retries_when_busy:
            return await router.submit_with_retries(submission)
        return await router.submit(submission)

    async def _read_arguments(self, turn: str) -> str:
        """Return a turn's JSON arguments, or "" if they have expired."""
        try:
            task = await self.router.get(turn)
        except TaskNotFound:
            return ""
        return await transfer.load_value(self.router.blobs(self.user), task.arguments)

    def follow(self, thread: str, after: int) -> AsyncGenerator[task_pb2.TaskUpdate]:
        """Yield the `events` after a position, and drafts, for ever. The thread need not exist yet."""
        if not 0 <= after < 1 << 32:
            raise InvalidRequest(f"invalid position {after}; use that of the last event received, or 0")
        cursor = task_pb2.ThreadCursor(user=self.user, thread=model.check_thread_id(thread), after=after)
        return self.router.follow_thread(cursor)

    async def answer(self, thread: str, approval_id: str, value: object) -> int:
        """Answer an open approval, and return the thread's length before that. Raises Refused if it is not open."""
        page = await self.read(thread, limit=1)
        for approval in page.approvals:
            if approval.id == approval_id:
                signal = new_answer(approval.signal, value, approval.id)
                with suppress(TaskFinished):
                    await self.router.signal(approval.turn, signal)
                    return page.thread.length
        raise Refused(
            RefusalReason.PRECONDITION,
            f"approval {approval_id[:100]!r} is not open, so this answer had no effect; "
            "it has been answered, has timed out, or was withdrawn by a later message. "
            "To take an answer back, stop its turn",
        )

    async def stop(self, thread: str, turn: str = "") -> int:
        """Cancel one turn or all that have not ended, and return how many there were."""
        turns = [each.id for each in (await self.read(thread, limit=1)).thread.turns if turn in ("", each.id)]
        for task_id in reversed(turns):  # Otherwise the next one would start.
            with suppress(TaskNotFound):  # It is outside the token's list.
                await self.router.cancel(task_id)
        return len(turns)


def _digest_contents(files: Sequence[File]) -> bytes:
    digest = xxh3_128()
    for file in files:
        if not isinstance(file.content, str):
            digest.update(file.content)
    return digest.digest()
