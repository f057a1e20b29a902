"""The client namespace for one user as a whole."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Any

from coordinator.api.v1.backup_pb2 import ListBackupsRequest
from coordinator.api.v1.backup_pb2_grpc import BackupServiceStub
from coordinator.api.v1.state_pb2 import DescribeUserRequest, ScanRequest
from coordinator.api.v1.task_pb2 import ListTasksRequest
from coordinator.api.v1.thread_pb2 import ThreadTotals
from coordinator.api.v1.user_pb2 import ResumeUserRequest, SuspendUserRequest
from coordinator.apps.schedules.client import AsyncSchedulesClient
from coordinator.apps.secrets.client import AsyncSecretsClient
from coordinator.apps.users.erase import (
    call_owner,
    erase,
    erase_for_import,
    find_remains,
    read_generation,
    read_hidden,
)
from coordinator.apps.users.export import export
from coordinator.apps.users.load import check_limits, load, verify
from coordinator.apps.users.model import Contents, UserSummary
from coordinator.common.model.errors import CoordinatorError, CorruptData, InvalidRequest, RefusalReason, Refused
from coordinator.common.model.keys import IMPORT_KEY, SUSPENDED_KEY, SYSTEM_PREFIX, THREAD_TOTALS_KEY, check_key
from coordinator.common.rpc.blocking import blocking
from coordinator.common.rpc.connection import BlockingNamespace, Namespace
from coordinator.common.rpc.locator import StrPath
from coordinator.features.blobs.client import AsyncBlobsClient
from coordinator.features.blobs.reference import RESIDENT_PREFIX, WORKSPACE_KEY
from coordinator.fleet.quotas.client import AsyncQuotasClient
from coordinator.fleet.quotas.usage import UsageTotal
from coordinator.fleet.tasks.client import open_router
from coordinator.fleet.tasks.model import LIST_TASKS_MAX, state_name


class AsyncUsersClient(Namespace):
    """`cluster.users`: everything that the cluster holds for one user.

    `show` and `import_` need the role operator. The other methods also accept the role service.
    """

    async def show(self, user: str) -> UserSummary:
        """Return how much state, how many blobs, schedules and tasks, and what model usage a user has.

        Args:
            user: The user's id.

        Raises:
            InvalidRequest: The id is invalid or reserved.
        """
        _check_user(user)
        connection = self._connection
        generation = await read_generation(connection, user)
        unfinished = ""
        if generation.is_erasing:
            unfinished = "import" if generation.keeps_access else "erase"
        elif await read_hidden(connection, user, IMPORT_KEY):
            unfinished = "import"
        about: Any = await connection.state_calls.call(DescribeUserRequest(user=user), self._masters.timeout_s)
        blobs = connection.shared(AsyncBlobsClient)
        # The owner lists no schedules during an erasure, which may have been interrupted.
        schedules = [] if generation.is_erasing else await connection.shared(AsyncSchedulesClient).list(user=user)
        page = await connection.shared(open_router).list_tasks(ListTasksRequest(user=user, limit=LIST_TASKS_MAX))
        scan = ScanRequest(user=user, prefix=RESIDENT_PREFIX, keys_only=True, include_hidden=True)
        checkpoints: Any = await connection.state_calls.call(scan, self._masters.timeout_s)
        return UserSummary(
            user=user,
            shard_id=about.shard_id,
            keys=about.keys,
            state_bytes=about.bytes,
            blobs=len(await blobs.list(user)),
            blob_bytes=(await blobs.usage(user)).used_bytes,
            has_workspace=bool(await read_hidden(connection, user, WORKSPACE_KEY)),
            residents=[each.key.removeprefix(RESIDENT_PREFIX) for each in checkpoints.items],
            thread_bytes=ThreadTotals.FromString(await read_hidden(connection, user, THREAD_TOTALS_KEY)).bytes,
            secrets=len(await connection.shared(AsyncSecretsClient).list(user=user)),
            schedules=len(schedules),
            paused_schedules=sum(each.state == "paused" for each in schedules),
            tasks=dict(sorted(Counter(state_name(task.state) for task in page.tasks).items())),
            has_more_tasks=page.is_truncated,
            usage=UsageTotal.of(await connection.shared(AsyncQuotasClient).history(user=user)),
            generation=generation.number,
            unfinished=unfinished,
            is_suspended=bool(await read_hidden(connection, user, SUSPENDED_KEY)),
        )

    async def suspend(self, user: str) -> None:
        """Lock a user out: refuse tokens, end their streams, and hold back tasks and schedules. Safe to repeat.

        A running task finishes its steps in flight. Nothing is deleted, and events from webhooks are kept.

        Args:
            user: The user's id. The user need not exist yet.
        """
        _check_user(user)
        await call_owner(self._connection, "SuspendUser", SuspendUserRequest(user=user))

    async def resume(self, user: str) -> None:
        """End a user's suspension. A schedule that has missed times runs once. Safe to repeat.

        Args:
            user: The user's id.
        """
        _check_user(user)
        await call_owner(self._connection, "ResumeUser", ResumeUserRequest(user=user))

    async def export(self, user: str, path: StrPath) -> Contents:
        """Write a snapshot of a user's state, threads, schedules, files and usage. A failure leaves `path` as it was.

        Args:
            user: The user's id.
            path: The file to write.

        Raises:
            Refused: The user has none of these, or has been imported only in part.
        """
        _check_user(user)
        if await read_hidden(self._connection, user, IMPORT_KEY):
            raise Refused(RefusalReason.PRECONDITION, f"the import of user {user!r} is unfinished; repeat it first")
        return await export(self._connection, user, Path(path))

    async def import_(self, user: str, path: StrPath, *, replace: bool = False, with_links: bool = False) -> Contents:
        """Create a user from an export, with no tasks and with paused schedules. Repeat it if it fails.

        The user's channel links, PIN, secrets, connections and suspension stay as they are.

        Args:
            user: The user's id.
            path: A file that `export` wrote.
            replace: Erase an existing user's data and tasks first. An unfinished import is always erased.
            with_links: Also import the file's channel links and PIN, except where another user has the address.
                `links` in the result has the outcomes.

        Raises:
            CorruptData: The file is cut off or corrupt. Nothing has changed.
            Refused: The user exists, or the file exceeds this cluster's limits. Nothing has changed.
        """
        _check_user(user)
        connection = self._connection
        file = await asyncio.to_thread(verify, Path(path))
        with suppress(CorruptData):  # The limits come with the present sizes, whose rows may be what is to be replaced.
            await check_limits(connection, user, file)
        if await self._must_erase(user, may_replace=replace):
            generation = await erase_for_import(connection, user, has_blobs=file.blob_bytes > 0)
            state = "The user's earlier data is erased, and the new data is incomplete"
        else:
            generation = (await read_generation(connection, user)).number
            state = "The user's data is incomplete"
        try:
            file.contents.links = await load(connection, file, user, generation=generation, with_links=with_links)
        except CoordinatorError as error:
            problem = f"the import of user {user!r} is unfinished ({error})"
            raise CoordinatorError(f"{problem}. {state} until you repeat the command") from error
        return file.contents

    async def _must_erase(self, user: str, *, may_replace: bool) -> bool:
        """Return whether an import has to erase a user first. Raises Refused if it may not."""
        if may_replace:
            # `show` needs other shards too, and fails at the corrupt row that this import may be meant to replace.
            scan = ScanRequest(user=user, limit=1, keys_only=True, include_hidden=True)
            page: Any = await self._connection.state_calls.call(scan, self._masters.timeout_s)
            return bool(page.items)
        found = await self.show(user)
        if found.has_data and not found.unfinished:
            message = f"user {user!r} already exists; use another id, or ask to replace the user"
            raise Refused(RefusalReason.ALREADY_EXISTS, message)
        return found.has_data

    async def erase(self, user: str) -> None:
        """Delete everything that the cluster holds for a user. It cannot be undone, and is safe to repeat.

        Tasks and schedules from before cannot write afterwards. New ones with the same user id start empty.
        The user's tokens from before stop working, and a suspension ends. Their connections are revoked.

        Args:
            user: The user's id.

        Raises:
            ErasureIncomplete: A shard, worker, cache or bucket was not reached. Erase the user again.
        """
        _check_user(user)
        await erase(self._connection, user)

    async def remains(self, user: str) -> list[str]:
        """Describe the workers' files that may still hold bytes of an erased user. Empty once they are gone.

        Args:
            user: The user's id.

        Raises:
            Refused: The user has not been erased, or the erasure is unfinished.
        """
        _check_user(user)
        return await find_remains(self._connection, user)

    async def backups(self, user: str) -> list[str]:
        """Return the names of the scheduled backups from before a user's last erasure, oldest first.

        Args:
            user: The user's id.
        """
        _check_user(user)
        erased_ms = (await read_generation(self._connection, user)).number
        found = await self._masters.call(lambda link: link.stub(BackupServiceStub).ListBackups, ListBackupsRequest())
        return [backup.name for backup in found.backups if backup.taken_unix_ms <= erased_ms]


class UsersClient(BlockingNamespace[AsyncUsersClient]):
    """The blocking form of `AsyncUsersClient`."""

    _ASYNC = AsyncUsersClient

    show = blocking(AsyncUsersClient.show)
    suspend = blocking(AsyncUsersClient.suspend)
    resume = blocking(AsyncUsersClient.resume)
    export = blocking(AsyncUsersClient.export)
    import_ = blocking(AsyncUsersClient.import_)
    erase = blocking(AsyncUsersClient.erase)
    remains = blocking(AsyncUsersClient.remains)
    backups = blocking(AsyncUsersClient.backups)


def _check_user(user: str) -> None:
    check_key(user, "user")
    if user.startswith(SYSTEM_PREFIX):
        raise InvalidRequest(f"user {user[:40]!r} starts with a reserved prefix; use another name")
