"""The client namespace for resident programs."""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from typing import Any

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.api.v1.task_pb2 import ListResidentsRequest, RestartResidentRequest, RunResidentCommandRequest
from coordinator.common.model.errors import InvalidRequest, RefusalReason, Refused
from coordinator.common.model.keys import check_key, key_hash
from coordinator.common.rpc.blocking import blocking
from coordinator.common.rpc.connection import BlockingNamespace, Namespace
from coordinator.fleet.tasks.client import AsyncTaskHandle, open_router
from coordinator.fleet.tasks.model import LIST_RESIDENTS_MAX, LIST_TASKS_DEFAULT
from coordinator.fleet.tasks.router import check_complete


class AsyncResidentsClient(Namespace):
    """`cluster.residents`: the users' resident programs. The log of each is that of its task."""

    async def list(
        self,
        *,
        user: str = "",
        name: str = "",
        limit: int = LIST_TASKS_DEFAULT,
        after: str = "",
        allow_partial: bool = False,
    ) -> records.ListResidentsResponse:
        """Return a page of the residents that have run, ordered by user and name.

        Args:
            user: Only this user's.
            name: Only those with this name.
            limit: The size of the page, up to 1,000.
            after: The `next` of the previous page.
            allow_partial: Return what the other shards have if some do not answer. `silent_shards` names those.

        Raises:
            Unreachable: Some shards did not answer in time.
        """
        if not 1 <= limit <= LIST_RESIDENTS_MAX:
            raise InvalidRequest(f"invalid limit {limit}; use 1 to {LIST_RESIDENTS_MAX}")
        request = ListResidentsRequest(user=user, name=name, limit=limit, after=after)
        page = await self._connection.shared(open_router).list_residents(request, needs_all=not allow_partial)
        if not allow_partial:
            check_complete(page.silent_shards, "residents")
        return from_proto(records.ListResidentsResponse, page)

    async def get(self, name: str, *, user: str) -> records.ResidentInfo:
        """Return one resident. Raises Refused if it has never run.

        Args:
            name: The resident's name.
            user: The user's id.
        """
        check_key(user, "user")
        for each in (await self.list(user=user, name=name)).residents:
            if each.name == name:
                return each
        problem = f"resident {name[:100]!r} of user {user[:100]!r} has never run; see `clusterctl residents list`"
        raise Refused(RefusalReason.NOT_FOUND, problem)

    async def restart(self, name: str, *, user: str) -> None:
        """Have a resident store its files and start again, after its current turn. One that is not running starts now.

        Args:
            name: The resident's name.
            user: The user's id.

        Raises:
            Refused: It has never run, or its user is suspended.
        """
        check_key(user, "user")
        request = RestartResidentRequest(user=user, name=name)
        await self._connection.shared(open_router).call_at(key_hash(user), "RestartResident", request)

    async def run(self, name: str, command: Sequence[str], *, user: str) -> records.ResidentCommandResult:
        """Run a command on a resident's files in its sandbox, store what it changes, and return how it has ended.

        A resident that is awake is put to sleep first, after its current turn. Later turns wait for the command.

        Args:
            name: The resident's name.
            command: The program and its arguments. `{version}` is replaced as in the resident's own command,
                and the changes then count as written by that version.
            user: The user's id.

        Raises:
            Refused: It has never run, its user is suspended, or another command has not ended.
            TaskError: The command was cancelled, or the files could not be restored or stored.
        """
        check_key(user, "user")
        if isinstance(command, str):
            raise InvalidRequest(f'the command is the string {command!r:.100}; pass a list, such as ["sh", "-c", ...]')
        router = self._connection.shared(open_router)
        request = RunResidentCommandRequest(user=user, name=name, arguments=command, request_id=secrets.token_hex(16))
        accepted = await router.call_at(key_hash(user), "RunResidentCommand", request)
        fields = await AsyncTaskHandle[dict[str, Any]](router, accepted.task_id).result()
        return records.ResidentCommandResult(**fields)


class ResidentsClient(BlockingNamespace[AsyncResidentsClient]):
    """The blocking form of `AsyncResidentsClient`."""

    _ASYNC = AsyncResidentsClient

    list = blocking(AsyncResidentsClient.list)
    get = blocking(AsyncResidentsClient.get)
    restart = blocking(AsyncResidentsClient.restart)
    run = blocking(AsyncResidentsClient.run)
