"""The client namespace for user state.

`timeout_s` bounds a call including its retries. Writes carry a request ID, so a retry applies at most once, even across
a failover. Pass your own ID to retry safely yourself. Values above 1 MiB are transferred as blobs, outside that time
limit. Methods raise the exceptions in `coordinator.client`:

    VersionConflict            A key's version differs from the expected one. Nothing changed.
    Refused                    The write would exceed the user's limits. Nothing changed.
    TimedOut, OutcomeUnknown   The write may have been applied. Retry with the same request ID.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable, Iterator, Sequence

from coordinator.api.v1 import state_pb2
from coordinator.client.large_values import load_values, store_values
from coordinator.common.model.errors import CoordinatorError, InvalidRequest, OutcomeUnknown
from coordinator.common.model.logs import LogPage, check_count, holds_value
from coordinator.common.rpc.blocking import blocking, blocking_iterator
from coordinator.common.rpc.connection import BlockingNamespace, Connection, Namespace
from coordinator.common.rpc.masters import new_request_id
from coordinator.common.rpc.state.batch import OperationBatch
from coordinator.common.rpc.state.types import (
    Append,
    Delete,
    Entries,
    Entry,
    LogKey,
    Mutation,
    Page,
    Put,
    Request,
    Result,
    Scan,
    Trim,
    UserDescription,
    Write,
    Written,
    describe_message,
    description_of,
    entries_of,
    keys_message,
    operation_of,
    page_of,
    read_message,
    scan_message,
    write_message,
    written_of,
)
from coordinator.common.rpc.workers import WorkerLink

DELETE_BATCH_KEYS = 250
"""Keys that `delete_prefix` deletes in one write, which a worker applies without serving anybody else."""


class AsyncStateClient(Namespace):
    """`cluster.state`: an ordered map for each user. A key holds either a value or a log of values."""

    def __init__(self, connection: Connection) -> None:
        super().__init__(connection)
        self._calls = connection.state_calls
        self.timeout_s = connection.masters.timeout_s

    # Reading

    async def get(self, user: str, key: str, *, stale: bool = False, timeout_s: float | None = None) -> Entry | None:
        """Return a key's entry, or None if it does not exist.

        Args:
            user: The user's id.
            key: The key.
            stale: Let any replica answer, possibly with older data.
            timeout_s: The time limit in seconds, including retries. Default: the client's.

        Raises:
            InvalidRequest: The key holds a log.

        Examples:
            >>> entry = await state.get("ann", "name")
            >>> entry.value, entry.version
            (b'Ann', 1)
        """
        entries = (await self.read(user, [key], stale=stale, timeout_s=timeout_s)).entries
        return entries[0] if entries else None

    async def get_many(
        self, user: str, keys: Iterable[str], *, stale: bool = False, timeout_s: float | None = None
    ) -> dict[str, Entry]:
        """Read several keys atomically. Missing keys are omitted.

        Args:
            user: The user's id.
            keys: Up to 1,000 keys.
            stale: Let any replica answer, possibly with older data.
            timeout_s: The time limit in seconds, including retries. Default: the client's.

        Raises:
            InvalidRequest: A key holds a log.

        Examples:
            >>> found = await state.get_many("ann", ["name", "nickname"])
            >>> sorted(found)
            ['name']
        """
        entries = (await self.read(user, list(keys), stale=stale, timeout_s=timeout_s)).entries
        return {entry.key: entry for entry in entries}

    async def read(
        self, user: str, keys: Sequence[str], *, stale: bool = False, timeout_s: float | None = None
    ) -> Entries:
        """Read keys atomically, and report how stale the answer may be.

        Args:
            user: The user's id.
            keys: Up to 1,000 keys.
            stale: Let any replica answer, possibly with older data.
            timeout_s: The time limit in seconds, including retries. Default: the client's.

        Raises:
            InvalidRequest: A key holds a log.

        Examples:
            >>> (await state.read("ann", ["name"], stale=True)).age_s
            0.0
        """
        request = read_message(user, keys, stale=stale)
        response = await self._calls.call(request, self._timeout_s(timeout_s), any_replica=stale)
        return await load_values(self._calls, user, entries_of(response))

    async def scan(
        self,
        user: str,
        *,
        prefix: str = "",
        from_key: str = "",
        page_size: int = 0,
        stale: bool = False,
        timeout_s: float | None = None,
    ) -> AsyncGenerator[Entry | LogKey]:
        """Yield a user's entries in byte order of their keys. `timeout_s` applies to each page.

        Each page is a consistent snapshot, but the scan as a whole is not. A log has `is_log` and no `value`.

        Args:
            user: The user's id.
            prefix: Only keys that begin with this.
            from_key: Start at this key.
            page_size: Entries per request, up to 1,000; 0 means 100.
            stale: Let any replica answer, possibly with older data.
            timeout_s: The time limit in seconds, including retries. Default: the client's.

        Examples:
            >>> [entry.key async for entry in state.scan("ann", prefix="na")]
            ['name']
        """
        while True:
            request = Scan(user, from_key, prefix, page_size, stale)
            page = await self.scan_page(request, timeout_s=timeout_s)
            for entry in page.entries:
                yield entry
            from_key = page.next_key
            if not from_key:
                return

    async def scan_page(self, scan: Scan, *, timeout_s: float | None = None) -> Page:
        """Return one page of entries and the key that starts the next page.

        Args:
            scan: The user and the range of keys.
            timeout_s: The time limit in seconds, including retries. Default: the client's.
        """
        response = await self._calls.call(scan_message(scan), self._timeout_s(timeout_s), any_replica=scan.stale)
        return await load_values(self._calls, scan.user, page_of(response))

    async def describe_user(self, user: str, *, timeout_s: float | None = None) -> UserDescription:
        """Return a user's storage usage, limits and shard.

        Args:
            user: The user's id.
            timeout_s: The time limit in seconds, including retries. Default: the client's.

        Examples:
            >>> about = await state.describe_user("ann")
            >>> about.keys, about.bytes, about.keys_max
            (1, 7, 10000)
        """
        request = describe_message(user)
        return description_of(await self._calls.call(request, self._timeout_s(timeout_s)))

    # Writing

    async def put(
        self,
        user: str,
        key: str,
        value: bytes,
        *,
        expected_version: int | None = None,
        request_id: str = "",
        timeout_s: float | None = None,
    ) -> Written:
        """Store a value.

        Args:
            user: The user's id.
            key: The key.
            value: The bytes. Handlers can read only JSON.
            expected_version: The version that the key must have; 0 if it must not exist.
            request_id: Makes your own retry apply at most once. Generated if empty.
            timeout_s: The time limit in seconds, including retries. Default: the client's.

        Raises:
            VersionConflict: A key has another version than expected. Nothing has changed.
            Refused: The write would exceed the user's limits.
            IndefiniteError: It may have been applied. Retry with the same `request_id`.

        Examples:
            >>> (await state.put("ann", "name", b"Ann")).version
            1
            >>> try:
            ...     await state.put("ann", "name", b"Anna", expected_version=0)
            ... except VersionConflict as conflict:
            ...     print(conflict.key, "has version", conflict.found_version)
            name has version 1
        """
        mutation = Put(key, value, expected_version)
        return await self.write(user, [mutation], request_id=request_id, timeout_s=timeout_s)

    async def delete(
        self,
        user: str,
        key: str,
        *,
        expected_version: int | None = None,
        request_id: str = "",
        timeout_s: float | None = None,
    ) -> Written:
        """Delete a value or a log. A missing key is not an error unless `expected_version` is positive.

        Args:
            user: The user's id.
            key: The key.
            expected_version: The version that the key must have; 0 if it must not exist.
            request_id: Makes your own retry apply at most once. Generated if empty.
            timeout_s: The time limit in seconds, including retries. Default: the client's.

        Raises:
            VersionConflict: A key has another version than expected. Nothing has changed.
            IndefiniteError: It may have been applied. Retry with the same `request_id`.

        Examples:
            >>> (await state.delete("ann", "nickname")).version
            2
        """
        mutation = Delete(key, expected_version)
        return await self.write(user, [mutation], request_id=request_id, timeout_s=timeout_s)

    async def delete_prefix(self, user: str, prefix: str, *, timeout_s: float | None = None) -> int:
        """Delete every value and log whose key begins with `prefix`, and return their number.

        Keys are deleted in byte order, in several writes, so this is not atomic. A key created meanwhile may remain.

        Args:
            user: The user's id.
            prefix: Plain text, not a pattern. It must not be empty.
            timeout_s: The time limit of each request in seconds, including retries. Default: the client's.

        Raises:
            InvalidRequest: The prefix is empty.
            IndefiniteError: Some of the keys may have been deleted. Call it again to delete the rest.
        """
        if not prefix:
            raise InvalidRequest(
                f"the prefix is empty, and would match every key of user {user!r}; "
                "give a prefix, or delete all of the user's data with `clusterctl users erase`"
            )
        request = keys_message(user, prefix, DELETE_BATCH_KEYS)
        deleted = 0
        try:
            while True:
                page: state_pb2.ScanResponse = await self._calls.call(request, self._timeout_s(timeout_s))
                if page.items:
                    await self.write(user, [Delete(item.key) for item in page.items], timeout_s=timeout_s)
                    deleted += len(page.items)
                if not page.next_key:
                    return deleted
                request = keys_message(user, prefix, DELETE_BATCH_KEYS, from_key=page.next_key)
        except CoordinatorError as error:
            if not deleted:
                raise
            # A definite error would claim that nothing has changed.
            raise OutcomeUnknown(f"stopped after deleting {deleted:,} keys with prefix {prefix!r}: {error}") from error

    async def write(
        self, user: str, mutations: Sequence[Mutation], *, request_id: str = "", timeout_s: float | None = None
    ) -> Written:
        """Apply several mutations to one user atomically. All of them get the same version.

        Args:
            user: The user's id.
            mutations: Any of `Put`, `Delete`, `Append` and `Trim`.
            request_id: Makes your own retry apply at most once. Generated if empty.
            timeout_s: The time limit in seconds, including retries. Default: the client's.

        Raises:
            VersionConflict: A key has another version than expected. Nothing has changed.
            Refused: The write would exceed the user's limits.
            IndefiniteError: It may have been applied. Retry with the same `request_id`.

        Examples:
            >>> (await state.write("bob", [Put("name", b"Bob"), Put("city", b"Bern"), Delete("draft")])).version
            3
        """
        request = write_message(Write(user, mutations), request_id or new_request_id())
        await store_values(self._calls, request)
        return written_of(await self._calls.call(request, self._timeout_s(timeout_s)))

    # Logs. A missing key is an empty log, and a key that holds a value raises InvalidRequest.

    async def append(
        self, user: str, key: str, *values: bytes, request_id: str = "", timeout_s: float | None = None
    ) -> Written:
        """Add entries to the end of a log, atomically.

        Args:
            user: The user's id.
            key: The key.
            *values: Up to 10,000 entries. Handlers can read only JSON.
            request_id: Makes your own retry apply at most once. Generated if empty.
            timeout_s: The time limit in seconds, including retries. Default: the client's.

        Raises:
            InvalidRequest: The key holds a value instead of a log.
            Refused: The write would exceed the user's limits.
            IndefiniteError: It may have been applied. Retry with the same `request_id`.
        """
        return await self.write(user, [Append(key, values)], request_id=request_id, timeout_s=timeout_s)

    async def trim(
        self,
        user: str,
        key: str,
        *,
        keep: int | None = None,
        before: int | None = None,
        request_id: str = "",
        timeout_s: float | None = None,
    ) -> Written:
        """Remove the oldest entries of a log.

        Args:
            user: The user's id.
            key: The key.
            keep: Remove all but this many of the newest entries.
            before: Or remove the entries before this position.
            request_id: Makes your own retry apply at most once. Generated if empty.
            timeout_s: The time limit in seconds, including retries. Default: the client's.

        Raises:
            InvalidRequest: The key holds a value instead of a log.
            IndefiniteError: It may have been applied. Retry with the same `request_id`.
        """
        return await self.write(user, [Trim(key, keep, before)], request_id=request_id, timeout_s=timeout_s)

    async def tail(self, user: str, key: str, n: int, *, timeout_s: float | None = None) -> list[bytes]:
        """Return the last `n` entries of a log, oldest first.

        Args:
            user: The user's id.
            key: The key.
            n: The most entries to return.
            timeout_s: The time limit in seconds, including retries. Default: the client's.

        Raises:
            InvalidRequest: The key holds a value instead of a log.
        """
        n = check_count("n", n)
        return (await self._read_range(user, key, state_pb2.LogRange(last=n, limit=n), timeout_s)).values

    async def page(
        self, user: str, key: str, start: int = 0, limit: int = 100, *, timeout_s: float | None = None
    ) -> LogPage[bytes]:
        """Return consecutive entries of a log. A missing key is an empty log.

        Args:
            user: The user's id.
            key: The key.
            start: The first position. If it was trimmed, reading starts at the oldest entry.
            limit: The most entries in a page.
            timeout_s: The time limit in seconds, including retries. Default: the client's.

        Raises:
            InvalidRequest: The key holds a value instead of a log.
        """
        wanted = state_pb2.LogRange(start=check_count("start", start), limit=check_count("limit", limit, 1))
        return await self._read_range(user, key, wanted, timeout_s)

    async def pages(
        self, user: str, key: str, start: int = 0, limit: int = 100, *, timeout_s: float | None = None
    ) -> AsyncGenerator[LogPage[bytes]]:
        """Yield a log in pages until it has no more.

        Args:
            user: The user's id.
            key: The key.
            start: The first position. If it was trimmed, reading starts at the oldest entry.
            limit: The most entries in a page.
            timeout_s: The time limit in seconds, including retries. Default: the client's.

        Raises:
            InvalidRequest: The key holds a value instead of a log.
        """
        while (page := await self.page(user, key, start, limit, timeout_s=timeout_s)).values:
            start = page.end
            yield page

    async def positions(self, user: str, key: str, *, timeout_s: float | None = None) -> range:
        """Return the positions of a log's entries.

        Args:
            user: The user's id.
            key: The key.
            timeout_s: The time limit in seconds, including retries. Default: the client's.

        Raises:
            InvalidRequest: The key holds a value instead of a log.
        """
        page = await self._read_log(user, key, state_pb2.LogRange(), timeout_s)
        return range(page.first, page.end)

    async def length(self, user: str, key: str, *, timeout_s: float | None = None) -> int:
        """Return the number of entries in a log.

        Args:
            user: The user's id.
            key: The key.
            timeout_s: The time limit in seconds, including retries. Default: the client's.

        Raises:
            InvalidRequest: The key holds a value instead of a log.
        """
        return len(await self.positions(user, key, timeout_s=timeout_s))

    async def _read_range(
        self, user: str, key: str, wanted: state_pb2.LogRange, timeout_s: float | None
    ) -> LogPage[bytes]:
        """Read `wanted.limit` entries, in several requests if they are large. The result never has a gap."""
        first = await self._read_log(user, key, wanted, timeout_s)
        page = LogPage(list(first.values), first.start)
        while len(page.values) < wanted.limit and page.end < first.end:
            rest = state_pb2.LogRange(start=page.end, end=first.end, limit=wanted.limit - len(page.values))
            more = await self._read_log(user, key, rest, timeout_s)
            if more.id != first.id or more.start != page.end:  # It was deleted or trimmed meanwhile.
                first = await self._read_log(user, key, wanted, timeout_s)
                page = LogPage(list(first.values), first.start)
            else:
                page.values.extend(more.values)
        return page

    async def _read_log(
        self, user: str, key: str, wanted: state_pb2.LogRange, timeout_s: float | None
    ) -> state_pb2.LogPage:
        request = read_message(user, [key], stale=False, log=wanted)
        response: state_pb2.ReadResponse = await self._calls.call(request, self._timeout_s(timeout_s))
        if response.items:
            raise holds_value(key)
        return response.log

    # Many users

    async def users(self, *, page_size: int = 0, timeout_s: float | None = None) -> AsyncGenerator[str]:
        """Yield every user that has a key, in hash order. `timeout_s` applies to each page.

        A user that exists throughout the listing appears exactly once, even if shards move, split or merge.

        Args:
            page_size: Users per request; 0 lets the worker choose.
            timeout_s: The time limit in seconds, including retries. Default: the client's.
        """
        request = state_pb2.ListUsersRequest(limit=page_size)

        async def fetch(link: WorkerLink, attempt_s: float) -> state_pb2.ListUsersResponse:
            return await link.state.ListUsers(request, timeout=attempt_s)

        while True:
            page = await self._calls.call_primary(request.from_hash, fetch, self._timeout_s(timeout_s), request=request)
            for user in page.users:
                yield user
            if not page.HasField("next"):
                return
            request = page.next

    async def execute(
        self, operations: Iterable[Request], *, timeout_s: float | None = None
    ) -> list[Result | CoordinatorError]:
        """Run independent operations for any users concurrently, in no particular order.

        Returns a result or an exception for each operation, in input order.

        Args:
            operations: Any of `Read`, `Write` and `Scan`.
            timeout_s: The time limit in seconds, including retries. Default: the client's.

        Examples:
            >>> wrote, read = await state.execute([Write("cid", [Put("name", b"Cid")]), Read("bob", ["city"])])
            >>> wrote.version, read.entries[0].value
            (4, b'Bern')
        """
        encoded = [await self._stored(_encode(operation)) for operation in operations]
        messages = [one for one in encoded if isinstance(one, state_pb2.Operation)]
        results: Iterator[Result | CoordinatorError] = iter(())
        if messages:
            time_s = self._timeout_s(timeout_s)
            clock = self._calls.clock(time_s)
            results = iter(await OperationBatch(self._calls, messages, clock).run(await self._calls.map.table(time_s)))
        return [one if isinstance(one, CoordinatorError) else await self._loaded(one, next(results)) for one in encoded]

    async def _stored(self, one: state_pb2.Operation | CoordinatorError) -> state_pb2.Operation | CoordinatorError:
        try:
            if isinstance(one, state_pb2.Operation) and one.HasField("write"):
                await store_values(self._calls, one.write)
        except CoordinatorError as error:
            return error
        return one

    async def _loaded(self, one: state_pb2.Operation, result: Result | CoordinatorError) -> Result | CoordinatorError:
        try:
            if isinstance(result, Entries):
                return await load_values(self._calls, one.read.user, result)
            return await load_values(self._calls, one.scan.user, result) if isinstance(result, Page) else result
        except CoordinatorError as error:
            return error

    def _timeout_s(self, timeout_s: float | None) -> float:
        return self.timeout_s if timeout_s is None else timeout_s


class StateClient(BlockingNamespace[AsyncStateClient]):
    """The blocking form of `AsyncStateClient`."""

    _ASYNC = AsyncStateClient

    get = blocking(AsyncStateClient.get)
    get_many = blocking(AsyncStateClient.get_many)
    read = blocking(AsyncStateClient.read)
    scan = blocking_iterator(AsyncStateClient.scan)
    scan_page = blocking(AsyncStateClient.scan_page)
    describe_user = blocking(AsyncStateClient.describe_user)
    put = blocking(AsyncStateClient.put)
    delete = blocking(AsyncStateClient.delete)
    delete_prefix = blocking(AsyncStateClient.delete_prefix)
    write = blocking(AsyncStateClient.write)
    append = blocking(AsyncStateClient.append)
    trim = blocking(AsyncStateClient.trim)
    tail = blocking(AsyncStateClient.tail)
    page = blocking(AsyncStateClient.page)
    pages = blocking_iterator(AsyncStateClient.pages, reads_ahead=False)
    positions = blocking(AsyncStateClient.positions)
    length = blocking(AsyncStateClient.length)
    execute = blocking(AsyncStateClient.execute)
    users = blocking_iterator(AsyncStateClient.users)


def _encode(operation: Request) -> state_pb2.Operation | CoordinatorError:
    """Encode an operation, or return the error if it is invalid."""
    request_id = (operation.request_id or new_request_id()) if isinstance(operation, Write) else ""
    try:
        return operation_of(operation, request_id)
    except InvalidRequest as error:
        return error
