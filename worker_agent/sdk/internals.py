"""`Internals`: what this project's other packages may use of a `ctx`, beyond its public methods.

No code outside `sdk` uses a private member of `ctx` or of its parts, and a test checks that. Unlike `Adapter`, this
class is not for applications, and may change in any release.
"""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from coordinator.api.v1.thread_pb2 import ThreadPage
    from coordinator.apps.threads.calls import File
    from worker_agent.common.protocol.requests import Invocation, Runtime, Submission
    from worker_agent.runtime.browser.tabs import Tab
    from worker_agent.runtime.replay.calls import Replay
    from worker_agent.runtime.replay.inbox import Inbox
    from worker_agent.runtime.resources import Resources
    from worker_agent.sdk.context import Context

DROPS_REASONS = "drops reasons"
"""The name of a journal's value; see `Internals.drops_denial_reasons`."""


class Internals:
    """The machinery behind one `ctx`. It has no state, so create one wherever it is needed.

    Its methods record nothing in the journal, so a replay repeats them unless they run in a step.
    """

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx

    @property
    def invocation(self) -> Invocation:
        """What the worker has said about this attempt."""
        return self._ctx._invocation

    @property
    def runtime(self) -> Runtime:
        """Sends this attempt's requests to the worker."""
        return self._ctx._runtime

    @property
    def replay(self) -> Replay:
        """Records this task's calls, and answers them from the journal."""
        return self._ctx._replay

    @property
    def inbox(self) -> Inbox:
        """The user's newer messages, which may interrupt this turn."""
        return self._ctx._inbox

    @property
    def resources(self) -> Resources:
        """The settings, pools and clients that all tasks of this process share."""
        return self._ctx._resources

    @property
    def drops_denial_reasons(self) -> bool:
        """Whether the turn has begun with a guard. That sees no denial's reason, so no model may read one.

        The journal decides, so that a replay builds the same prompts after a guard is added or removed.
        """
        return DROPS_REASONS in self.replay.journal.values

    async def submit(self, child: Submission) -> str:
        """Submit a child with options that `ctx.submit` does not have, and return its id."""
        return await self._ctx._submitter.submit(child)

    async def thread_status(self, thread_id: str) -> ThreadPage:
        """Return a `thread` with its turns, and all its open `approvals`, as they are now."""
        return await self._ctx.threads.get(thread_id)._status()

    async def latest_events(self, thread_id: str, *, limit: int) -> ThreadPage:
        """Like `thread_status`, with the thread's last `limit` events."""
        return await self._ctx.threads.get(thread_id)._page(before=0, limit=limit)

    async def store_attachment(self, thread_id: str, file: File) -> dict[str, str]:
        """Upload a file for a message, and return the fields of its Attachment. Raises InvalidRequest."""
        return await self._ctx.threads.get(thread_id)._store(file)

    async def refuse_turn(self) -> None:
        """Keep this turn from every later model, because a framework's own guard has tripped. This is a step."""
        assert self._ctx.thread is not None
        await self._ctx.thread._refuse_turn()

    def browser_tab(self, name: str, *, revision: str = "") -> AbstractAsyncContextManager[Tab]:
        """Borrow an agent's tab, inside a step. See `Tabs.take`."""
        return self._ctx.browser._tab(name, revision)

    # For the runner.

    def set_arguments(self, arguments_json: str) -> None:
        """Keep the arguments of a task outside a thread, which may hold its caller's history."""
        self._ctx._arguments_json = arguments_json

    def abort_programs(self) -> None:
        """Kill the programs that run in this attempt's workspaces."""
        self._ctx._abort_programs()
