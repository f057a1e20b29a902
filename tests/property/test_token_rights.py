"""A token only narrows: whatever it can derive is allowed nothing that it is refused itself.

The test compares decisions, and not scopes. A scope that looks narrower can allow more: for a user, naming a
`cross_user` task is a grant.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import product
from typing import Any, NamedTuple
from unittest.mock import MagicMock, Mock
from urllib.parse import urlencode

import jwt
from aiohttp import web
from aiohttp.streams import EMPTY_PAYLOAD
from aiohttp.test_utils import make_mocked_request
from hypothesis import example, given
from hypothesis import strategies as st

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.catalog_pb2 import Catalog, TaskDefinition
from coordinator.api.v1.thread_pb2 import Thread
from coordinator.api.v1.token_types_pb2 import RevokeToken
from coordinator.apps.threads import model as threads
from coordinator.common.config.sections.tasks import TaskSettings
from coordinator.common.model import SystemClock, WallMs
from coordinator.common.model.errors import Forbidden, InvalidRequest, Unauthenticated
from coordinator.common.model.options import DAY_S
from coordinator.features.auth.tokens.machine import revoke_token
from coordinator.features.auth.tokens.user_tokens import ALGORITHM, _signing_key, public_key
from coordinator.fleet.tasks.model import parse_priority
from coordinator.fleet.tasks.waits import admits, sender_rules
from tests.support.fakes.tokens import Tokens
from tests.support.virtual_time import skipping_waits
from worker_agent.tasks.blobs.rights import check_may_name
from worker_agent.tasks.gateway.routes import TaskRoutes
from worker_agent.tasks.rpc.callers import Caller, Callers
from worker_agent.tasks.rpc.service import _check_may_use_secrets

USERS = ("ann", "bob")
CROSS_USER_TASK = "channels.telegram.receive"
TASKS = ("chat", "report", CROSS_USER_TASK)
CLASSES = ("", "P0", "P2", "P5")
OPTIONS: tuple[dict[str, Any], ...] = (
    {},
    {"delay_s": 60},
    {"deadline_s": 2 * DAY_S},
    {"timeout_s": DAY_S},
    {"attempts_max": 100},
)
CATALOG = Catalog(tasks={name: TaskDefinition(name=name, cross_user=name == CROSS_USER_TASK) for name in TASKS})
SETTINGS = TaskSettings()
METHODS = [method.name for method in task_pb2.DESCRIPTOR.services_by_name["TaskService"].methods]
STORED_TTL_S = 60
REFUSALS = (Forbidden, InvalidRequest, Unauthenticated)


class Limits(NamedTuple):
    """What is asked for when a token is created."""

    user: str = ""
    tasks: tuple[str, ...] = ()
    priority_max: str = ""
    allow_schedules: bool = False


def limits(users: tuple[str, ...]) -> st.SearchStrategy[Limits]:
    return st.builds(
        Limits,
        user=st.sampled_from(users),
        tasks=st.lists(st.sampled_from(TASKS), unique=True).map(tuple),
        priority_max=st.sampled_from(CLASSES),
        allow_schedules=st.booleans(),
    )


def sign_by_hand(tokens: Tokens, secret: str, wanted: Limits) -> str:
    """Sign as an attacker would, without the checks of `mint_user_token`."""
    now_s = tokens.wall_ms() / 1000
    claims = {
        "sub": wanted.user,
        "iat": now_s,
        "exp": now_s + DAY_S,
        "tasks": wanted.tasks or None,
        "priority_max": wanted.priority_max,
        "allow_schedules": wanted.allow_schedules,
        "role": "operator",
        "is_sign_in": True,
    }
    return jwt.encode(claims, jwt.Key.load(_signing_key(secret), ALGORITHM), headers={"kid": public_key(secret).hex()})


async def ask_gateway(tokens: Tokens, secret: str, wanted: Limits) -> str:
    """Return the token from `POST /v1/tokens`."""
    query = wanted._asdict() | {"tasks": ",".join(wanted.tasks)}
    given_options = {name: value for name, value in query.items() if value}
    headers = {"Authorization": f"Bearer {secret}"}
    path = f"/v1/tokens?{urlencode(given_options)}"
    request = make_mocked_request("POST", path, headers, app=MagicMock(), payload=EMPTY_PAYLOAD)
    response: web.Response = await TaskRoutes(Mock(), tokens.verifier)._mint(request)
    return str(json.loads(response.text or "")["token"])


async def derive(tokens: Tokens, secret: str, wanted: Limits) -> list[str]:
    """Return the tokens that the holder of a secret gets by each route."""
    derived = [sign_by_hand(tokens, secret, wanted)]
    with suppress(*REFUSALS):
        derived.append(await ask_gateway(tokens, secret, wanted))
    return derived


def passes(check: Callable[[], object]) -> bool:
    try:
        check()
    except REFUSALS:
        return False
    return True


def decisions(caller: Caller) -> Iterator[tuple[str, bool]]:
    """Yield each request that an owner decides by its caller, and whether it is allowed."""
    scope = caller.scope
    for user, task, priority, options in product(("", *USERS), TASKS, CLASSES, OPTIONS):
        submission = task_pb2.TaskSubmission(name=task, user=user, priority=parse_priority(priority), **options)
        is_accepted = passes(partial(caller.restrict, submission, CATALOG, SETTINGS))
        yield f"submit {task} for {user!r} as {priority!r} with {options}", is_accepted
        if priority:
            has_room = submission.priority_max <= submission.priority
            yield f"let {task} start children as {priority}", is_accepted and has_room
    for user, task in product(("", *USERS), TASKS):
        yield f"see {task} of {user!r}", scope.covers(user, task)
    for task in ("", *TASKS):
        yield f"see a thread that began with {task!r}", threads.covers(scope, Thread(task=task))
    for senders in (None, "user", "token/web", "token/finance"):
        rules = sender_rules(["approval"], senders)
        yield f"answer a wait for {senders}", admits(["approval"], rules, "approval", caller.sender)
    yield "schedule", passes(partial(scope.check_may_schedule, "schedule"))
    yield "use secrets", passes(partial(_check_may_use_secrets, scope))
    yield "use named blobs", passes(partial(check_may_name, scope))


async def rights(tokens: Tokens, secret: str) -> set[str]:
    """Return all that a token is allowed."""
    callers = Callers(tokens.verifier, Mock(), Mock(), SETTINGS)
    by_method = {}
    with suppress(Unauthenticated):
        for method in METHODS:
            with suppress(Forbidden):
                by_method[method] = await callers.identify(None, task_pb2.TaskCredential(token=secret), method)
    allowed = {f"call {method}" for method in by_method}
    for caller in set(by_method.values()):
        allowed |= {request for request, is_allowed in decisions(caller) if is_allowed}
    return allowed


@given(
    role=st.sampled_from(["service", "service", "service", "reader", "operator", "sign-in"]),
    stored=limits(("", "bob")),
    wanted=limits(USERS),
    wanted_next=limits(USERS),
)
@example("service", Limits("bob", ("chat",)), Limits("bob", priority_max="P0"), Limits("bob")).via("a chat link")
@example("service", Limits("bob"), Limits("bob", (CROSS_USER_TASK,)), Limits("bob")).via("tokens create --user")
@example("service", Limits(tasks=("chat",)), Limits("bob"), Limits("ann")).via("the guide's service token")
def test_a_derived_token_is_allowed_nothing_more(
    role: str, stored: Limits, wanted: Limits, wanted_next: Limits
) -> None:
    """That holds for a second derivation too, and after the stored token has expired or been revoked."""

    async def check(tokens: Tokens) -> None:
        may_be_limited = role in ("service", "reader")
        root = tokens.create(role=role, scope=stored._asdict() if may_be_limited else {}, ttl_s=STORED_TTL_S)
        root_rights = await rights(tokens, root)
        children = await derive(tokens, root, wanted)
        for child in children:
            child_rights = await rights(tokens, child)
            assert not child_rights - root_rights
            if role == "service" and not stored.user:
                assert "call SubmitTasks" in child_rights
            for grandchild in await derive(tokens, child, wanted_next):
                assert not await rights(tokens, grandchild) - child_rights

        created_ms = tokens.wall_ms()
        tokens.draft.time_ms = WallMs(created_ms + 1000 * STORED_TTL_S)
        for child in children:
            assert not await rights(tokens, child)

        tokens.draft.time_ms = created_ms
        revoke_token(tokens.draft, RevokeToken(name="web"))
        await tokens.verifier.refresh_soon().wait()
        for child in children:
            assert not await rights(tokens, child)

    async def run() -> None:
        with skipping_waits():
            tokens = Tokens()
            tokens.draft.time_ms = SystemClock().wall_ms()
            tokens.verifier.start_polling()
            try:
                await check(tokens)
            finally:
                await tokens.verifier.close()

    asyncio.run(run())
