"""The client namespace for threads."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from typing import Any

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.api.v1.task_pb2 import TaskSubmission
from coordinator.api.v1.thread_pb2 import ThreadRewind
from coordinator.apps.threads.calls import File, ThreadCalls
from coordinator.apps.threads.model import View, new_rewind
from coordinator.apps.threads.search import MATCHES_DEFAULT
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.rpc.blocking import blocking, blocking_iterator
from coordinator.common.rpc.connection import BlockingNamespace, Namespace
from coordinator.features.blobs.reference import parse_reference
from coordinator.features.blobs.transfer import download_value
from coordinator.fleet.tasks.client import AsyncTaskHandle, TaskHandle, open_router
from coordinator.fleet.tasks.functions import TaskFunction, result_decoder, task_name
from coordinator.fleet.tasks.model import parse_on_busy


class AsyncThreadsClient(Namespace):
    """`cluster.threads`: the conversations of a user. A thread is created by its first message."""

    def _calls(self, user: str) -> ThreadCalls:
        return ThreadCalls(self._connection.shared(open_router), user, retries_when_busy=True)

    def _calls_for_turn(self, user: str) -> ThreadCalls:
        router = self._connection.shared(open_router).following(wants_output=None)
        return ThreadCalls(router, user, retries_when_busy=True)

    async def post[Returned = Any](
        self,
        task: TaskFunction[Returned] | str,
        text: str,
        *,
        user: str,
        thread: str,
        attachments: Sequence[File] = (),
        arguments: Mapping[str, Any] | None = None,
        message_id: str = "",
        on_busy: str = "",
        replaces: int = 0,
        seen: int | None = None,
    ) -> AsyncTaskHandle[Returned]:
        """Add a user's message to a thread, and return the turn that answers it, once both are durable.

        Args:
            task: The function or name of a task that takes `message` or `messages`.
            text: The message, of up to 1 MiB.
            user: The user's id.
            thread: The thread's id: up to 128 ASCII letters, digits and . _ - : @
            attachments: Up to 20 files, of 20 MiB together.
            arguments: The handler's other arguments.
            message_id: Names the message. Posting it again returns the same turn, until a day after that has ended.
                Another message with this id fails with IdempotencyKeyReused.
            on_busy: "queue" behind the thread's running turn, or "interrupt" it. By default, as the task is declared.
            replaces: The position of the user's message that this one is an edit of. The same write does a `rewind`.
            seen: With `replaces`, as for `rewind`.

        Raises:
            TooBusy: The cluster stayed overloaded, although the client tried again until its timeout.
            DefiniteError: It was refused, as by `tasks.submit`.
            IndefiniteError: It may have been accepted. Posting again is safe with a `message_id`.

        Examples:
            ```python
            turn = await cluster.threads.post(chat, "hi", user="ann", thread="trip")
            print(await turn.result())
            ```
        """
        calls = self._calls_for_turn(user)
        decode = result_decoder(task)
        options = TaskSubmission(on_busy=parse_on_busy(on_busy))
        outcome = await calls.post(
            task_name(task),
            thread,
            text,
            attachments,
            message_id=message_id,
            arguments=arguments,
            options=options,
            rewind=new_rewind(replaces, seen) if replaces else None,
        )
        return AsyncTaskHandle(calls.router, outcome.id, outcome.is_duplicate, decode)

    async def regenerate[Returned = Any](
        self,
        task: TaskFunction[Returned] | str,
        position: int,
        *,
        user: str,
        thread: str,
        arguments: Mapping[str, Any] | None = None,
        seen: int | None = None,
    ) -> AsyncTaskHandle[Returned]:
        """Answer a message again, as Regenerate and Retry do: `rewind` to it, and post it anew, in one write.

        Repeating the call with the same position returns the same turn, as long as that task is kept.

        Args:
            task: The function or name of the task that answers.
            position: The position of the user's message.
            user: The user's id.
            thread: The thread's id.
            arguments: The handler's other arguments. Those that you leave out are as in the earlier turn.
            seen: As for `rewind`.

        Raises:
            Refused: As for `rewind`.
            InvalidArguments: You have left out an argument of the earlier turn, and its record has expired.
        """
        calls = self._calls_for_turn(user)
        outcome = await calls.regenerate(task_name(task), thread, new_rewind(position, seen), arguments=arguments)
        return AsyncTaskHandle(calls.router, outcome.id, outcome.is_duplicate, result_decoder(task))

    async def rewind(self, thread: str, position: int, *, user: str, seen: int | None = None) -> records.Thread:
        """Supersede a message of the user and all that follows, and cancel the turns there. Nothing is deleted.

        Args:
            thread: The thread's id.
            position: The position of the message.
            user: The user's id.
            seen: The last position that you have shown. If a message was posted after it, nothing changes.

        Raises:
            Refused: The message is superseded already, `seen` is out of date, or a resident has answered in the thread.
        """
        return from_proto(records.Thread, await self._calls(user).rewind(thread, new_rewind(position, seen)))

    async def reset(self, thread: str, *, user: str) -> records.Thread:
        """Start a conversation anew: supersede all of it, and cancel its turns. A search still finds its messages.

        Args:
            thread: The thread's id.
            user: The user's id.

        Raises:
            Refused: The thread does not exist, or a resident has answered in it.
        """
        return from_proto(records.Thread, await self._calls(user).rewind(thread, ThreadRewind(is_reset=True)))

    async def set_title(self, thread: str, title: str, *, user: str) -> records.Thread:
        """Change a thread's title, which at first is the beginning of its first message.

        Args:
            thread: The thread's id.
            title: Up to 200 characters.
            user: The user's id.

        Raises:
            Refused: The thread does not exist.
        """
        return from_proto(records.Thread, await self._calls(user).set_title(thread, title))

    async def search(
        self, query: str, *, user: str, thread: str = "", start: str = "", limit: int = MATCHES_DEFAULT
    ) -> records.ThreadMatches:
        """Return a page of the messages that contain all words of a query, except for those that were edited away.

        The most recently updated thread comes first, and its newest message. A page examines some 50,000 events, so
        even an empty one may have a `next`.

        Args:
            query: The words, in any case and order.
            user: The user's id.
            thread: Search only this thread.
            start: The `next` of the previous page.
            limit: The most messages to return, up to 100.
        """
        page = await self._calls(user).search(query, thread=thread, start=start, limit=limit)
        return from_proto(records.ThreadMatches, page)

    async def list(self, *, user: str, start: str = "", limit: int = 100) -> records.ThreadList:
        """Return a page of a user's threads, the most recently updated one first.

        Args:
            user: The user's id.
            start: The `next` of the previous page.
            limit: The most threads to return, up to 200.
        """
        return from_proto(records.ThreadList, await self._calls(user).list(start, max(0, limit)))

    async def read(
        self, thread: str, *, user: str, after: int | None = None, before: int = 0, limit: int = 100, view: View = "all"
    ) -> records.ThreadPage:
        """Return the last events of a thread, oldest first, with its open turns and approvals.

        Args:
            thread: The thread's id.
            user: The user's id.
            after: Return the first events after this position instead.
            before: Only events before this position. Pass that of a page's first event to go back.
            limit: The most events to return, up to 1,000. A page also ends after about 1 MiB.
            view: With "all", superseded events have `superseded_by`. "visible" leaves them out. "history" also leaves
                out what the page's `summary` covers.

        Raises:
            Refused: The thread does not exist.
        """
        page = await self._calls(user).read(thread, after=after, before=before, limit=limit, view=view)
        return from_proto(records.ThreadPage, page)

    async def follow(self, thread: str, *, user: str, after: int = 0) -> AsyncGenerator[records.ThreadEvent]:
        """Yield a thread's events and drafts as they happen, across turns and failovers, without end.

        Args:
            thread: The thread's id. It need not exist yet.
            user: The user's id.
            after: The position of the last event that you have.

        Raises:
            Refused: The thread was deleted.
        """
        async with aclosing(self._calls(user).follow(thread, after)) as updates:
            async for update in updates:
                for event in update.events:
                    yield from_proto(records.ThreadEvent, event)

    async def answer(self, thread: str, approval_id: str, value: Any = True, *, user: str) -> None:
        """Answer an approval. The first answer is final, and the thread shows it at once.

        Args:
            thread: The thread's id.
            approval_id: The id of the approval's event.
            value: What the handler's wait returns. An adapter runs the tool only for True.
            user: The user's id.

        Raises:
            Refused: The approval is not open. It may have an answer, or a later message may have withdrawn it.
        """
        await self._calls(user).answer(thread, approval_id, value)

    async def stop(self, thread: str, *, user: str, turn: str = "") -> int:
        """Cancel the turns of a thread that have not ended, and return how many. Their text so far is kept.

        Args:
            thread: The thread's id.
            user: The user's id.
            turn: Only the turn with this id.
        """
        return await self._calls(user).stop(thread, turn)

    async def delete(self, thread: str, *, user: str) -> None:
        """Delete a thread with its attachments and histories, and cancel its turns. A missing one is not an error.

        Args:
            thread: The thread's id.
            user: The user's id.
        """
        await self._calls(user).delete(thread)

    async def download(self, attachment: records.Attachment, *, user: str) -> bytes:
        """Return the content of an attachment.

        Args:
            attachment: One of an event's `attachments`.
            user: The user's id.

        Raises:
            InvalidRequest: It has only a `url`.
        """
        if (reference := parse_reference(attachment.reference)) is None:
            raise InvalidRequest(f"the attachment is not stored; fetch {attachment.url[:200]!r} yourself")
        return await download_value(self._calls(user).router.blobs(user), reference)


class ThreadsClient(BlockingNamespace[AsyncThreadsClient]):
    """The blocking form of `AsyncThreadsClient`."""

    _ASYNC = AsyncThreadsClient

    list = blocking(AsyncThreadsClient.list)
    read = blocking(AsyncThreadsClient.read)
    search = blocking(AsyncThreadsClient.search)
    rewind = blocking(AsyncThreadsClient.rewind)
    reset = blocking(AsyncThreadsClient.reset)
    set_title = blocking(AsyncThreadsClient.set_title)
    follow = blocking_iterator(AsyncThreadsClient.follow)
    answer = blocking(AsyncThreadsClient.answer)
    stop = blocking(AsyncThreadsClient.stop)
    delete = blocking(AsyncThreadsClient.delete)
    download = blocking(AsyncThreadsClient.download)

    def post[Returned = Any](
        self,
        task: TaskFunction[Returned] | str,
        text: str,
        *,
        user: str,
        thread: str,
        attachments: Sequence[File] = (),
        arguments: Mapping[str, Any] | None = None,
        message_id: str = "",
        on_busy: str = "",
        replaces: int = 0,
        seen: int | None = None,
    ) -> TaskHandle[Returned]:
        """See `AsyncThreadsClient.post`."""
        options: Any = {
            "attachments": attachments,
            "arguments": arguments,
            "message_id": message_id,
            "on_busy": on_busy,
            "replaces": replaces,
            "seen": seen,
        }
        return TaskHandle(
            self._loop.run(self._wrapped.post(task, text, user=user, thread=thread, **options)), self._loop
        )

    def regenerate[Returned = Any](
        self,
        task: TaskFunction[Returned] | str,
        position: int,
        *,
        user: str,
        thread: str,
        arguments: Mapping[str, Any] | None = None,
        seen: int | None = None,
    ) -> TaskHandle[Returned]:
        """See `AsyncThreadsClient.regenerate`."""
        call = self._wrapped.regenerate(task, position, user=user, thread=thread, arguments=arguments, seen=seen)
        return TaskHandle(self._loop.run(call), self._loop)
