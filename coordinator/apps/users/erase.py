"""Erase a user: the shard first, with the user's tasks, then the ledger, the channels' directory and the caches."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from coordinator.api.v1 import cluster_pb2, types_pb2, user_pb2
from coordinator.api.v1.state_pb2 import ReadRequest
from coordinator.api.v1.user_pb2_grpc import UserServiceStub
from coordinator.apps.users.links import delete_directory_entries
from coordinator.common.model.errors import (
    CoordinatorError,
    DefiniteError,
    ErasureIncomplete,
    Forbidden,
    InvalidRequest,
    RefusalReason,
    Refused,
)
from coordinator.common.model.keys import GENERATION_KEY, key_hash
from coordinator.common.rpc.connection import Connection
from coordinator.common.rpc.outcomes import single_attempt
from coordinator.common.rpc.workers import WorkerLink
from coordinator.common.tls import attribution
from coordinator.fleet.quotas.client import AsyncQuotasClient

CALL_S_MIN = 10.0
"""A worker works for some seconds before it answers."""
CACHE_TIMEOUT_S = 60.0
CONNECT_TIMEOUT_S = 3.0
WORKERS_TOGETHER = 16


async def read_hidden(connection: Connection, user: str, key: str) -> bytes:
    """Return one of a user's hidden rows; empty if it does not exist."""
    request = ReadRequest(user=user, keys=[key], include_hidden=True)
    response: Any = await connection.state_calls.call(request, connection.masters.timeout_s)
    return b"".join(item.value for item in response.items)


async def read_generation(connection: Connection, user: str) -> user_pb2.UserGeneration:
    """Return a user's generation, which increases with each erasure. Writes from a lower generation are refused."""
    return user_pb2.UserGeneration.FromString(await read_hidden(connection, user, GENERATION_KEY))


async def erase(connection: Connection, user: str) -> None:
    """See `AsyncUsersClient.erase`."""
    above = (await read_generation(connection, user)).number
    try:
        erased = await _erase_rows(connection, user_pb2.EraseUserRequest(user=user, above=above))
    except Forbidden, InvalidRequest:
        raise
    except CoordinatorError as error:
        raise ErasureIncomplete(
            f"the erasure of user {user!r} was interrupted ({error}); erase the user again, who may be unable to write "
            "until then"
        ) from None
    problems = {"the bucket": erased.bucket_problem} if erased.bucket_problem else {}
    await _note(problems, "the usage history", connection.shared(AsyncQuotasClient).erase_history(user))
    await _note(problems, "the channels' directory", delete_directory_entries(connection, user, erased.generation))
    await _note(problems, "the list of workers", _erase_caches(connection, user, erased.generation, problems))
    unrevoked = _describe_unrevoked(erased.revocation_problems)
    if problems:
        raise ErasureIncomplete(
            f"the state of user {user!r} is erased, but data may remain in "
            + "; ".join(f"{place} ({problem})" for place, problem in sorted(problems.items()))
            + "; erase the user again when they are available"
            + (f". Also, {unrevoked}" if unrevoked else "")
        )
    if unrevoked:
        raise ErasureIncomplete(f"user {user!r} is erased, but {unrevoked}")


async def erase_for_import(connection: Connection, user: str, *, has_blobs: bool) -> int:
    """Delete a user's data and tasks, but not their access or usage history. Return the new generation.

    This needs only the user's shard, and the bucket if the import has blobs. The generation voids whatever other
    workers have kept.
    """
    before = await read_generation(connection, user)
    request = user_pb2.EraseUserRequest(user=user, above=before.number, keeps_access=True, needs_bucket=has_blobs)
    try:
        return (await _erase_rows(connection, request)).generation
    except Forbidden, InvalidRequest:
        raise
    except CoordinatorError as error:
        outcome = "The user's data may already be erased"
        if isinstance(error, DefiniteError) and not before.is_erasing:
            with suppress(CoordinatorError):
                if await read_generation(connection, user) == before:
                    outcome = "Nothing was changed"
        raise CoordinatorError(f"cannot replace user {user!r} ({error}). {outcome}; repeat the command") from error


async def erase_reachable_caches(connection: Connection, user: str, generation: int) -> None:
    """Have the workers that answer drop what they have cached for a user."""
    with suppress(CoordinatorError):
        await _erase_caches(connection, user, generation, problems={})


def _describe_unrevoked(problems: Mapping[str, str]) -> str:
    if not problems:
        return ""
    listed = "; ".join(f"{name} ({problem})" for name, problem in sorted(problems.items()))
    return f"these grants were not revoked: {listed}. Their tokens are deleted, and the user can remove them there"


async def _note(problems: dict[str, str], place: str, work: Awaitable[Any]) -> Any:
    try:
        return await work
    except CoordinatorError as error:
        problems[place] = str(error)


async def _erase_rows(connection: Connection, request: user_pb2.EraseUserRequest) -> user_pb2.EraseUserResponse:
    user, response = request.user, user_pb2.EraseUserResponse()
    call, timeout_s = partial(_call, "EraseUser", request), max(connection.masters.timeout_s, CALL_S_MIN)
    while not response.generation:
        # Merged, because only the first answer has the problems of revocation.
        response.MergeFrom(await connection.state_calls.call_primary(key_hash(user), call, timeout_s, request=request))
    return response


async def find_remains(connection: Connection, user: str) -> list[str]:
    """See `AsyncUsersClient.remains`."""
    generation = await read_generation(connection, user)
    if not generation.number or generation.is_erasing:
        raise Refused(
            RefusalReason.PRECONDITION, f"user {user!r} has not been erased, or not to the end; erase the user"
        )
    request = user_pb2.PurgeUserRemainsRequest(user=user, generation=generation.number)
    answers = await _call_workers(connection, "PurgeUserRemains", request)
    return [
        f"worker {node_id}: {place}"
        for node_id, answer in answers.items()
        for place in ([f"any file ({answer})"] if isinstance(answer, CoordinatorError) else answer.places)
    ]


async def _erase_caches(connection: Connection, user: str, generation: int, problems: dict[str, str]) -> None:
    request = user_pb2.EraseUserCacheRequest(user=user, generation=generation)
    for node_id, answer in (await _call_workers(connection, "EraseUserCache", request)).items():
        if isinstance(answer, CoordinatorError):
            problems[f"the cache of worker {node_id}"] = str(answer)


async def _call_workers(connection: Connection, method: str, request: object) -> dict[str, Any]:
    """Return each worker's response or error."""

    async def call(node: types_pb2.Node) -> Any:
        try:
            async with limit:
                links = connection.instances if node.is_stateless else connection.workers
                link = await links.connect(node.grpc_address, CONNECT_TIMEOUT_S)
                with single_attempt(node.grpc_address, request):
                    return await _call(method, request, link, CACHE_TIMEOUT_S)
        except CoordinatorError as error:
            return error

    limit = asyncio.Semaphore(WORKERS_TOGETHER)
    views = (await connection.masters.call(lambda link: link.cluster.ListNodes, cluster_pb2.ListNodesRequest())).nodes
    # An instance that has left is gone with its disk. A shard worker keeps its directory until it is removed.
    nodes = [
        each.node for each in views if not (each.node.is_stateless and each.node.state == types_pb2.NODE_STATE_LEFT)
    ]
    return dict(zip((node.id for node in nodes), await asyncio.gather(*map(call, nodes)), strict=True))


async def call_owner(connection: Connection, method: str, request: Any) -> None:
    """Call a method of UserService on the primary of `request.user`."""
    call = partial(_call, method, request)
    await connection.state_calls.call_primary(
        key_hash(request.user), call, connection.masters.timeout_s, request=request
    )


def _call(method: str, request: object, link: WorkerLink, timeout_s: float) -> Any:
    return getattr(UserServiceStub(link.channel), method)(request, timeout=timeout_s, **attribution.call_options())
