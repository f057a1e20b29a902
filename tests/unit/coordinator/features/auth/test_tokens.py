"""The token table and the verifier."""

import asyncio
import math
import time
from collections.abc import AsyncIterator
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from coordinator.api.v1.token_types_pb2 import RevokeToken
from coordinator.common.model import SystemClock, WallMs
from coordinator.common.model.errors import Forbidden, InvalidRequest, Refused, Unauthenticated, Unreachable
from coordinator.common.model.options import DAY_S
from coordinator.common.model.scope import Scope
from coordinator.core.machine.snapshot import decode_snapshot, encode_snapshot
from coordinator.features.auth.tokens.machine import TOKENS, TOKENS_MAX, revoke_token
from coordinator.features.auth.tokens.model import hash_secret, new_secret
from coordinator.features.auth.tokens.user_tokens import _signing_key, mint_user_token, public_key
from tests.support.fakes.tokens import Tokens

SUBMIT = "/coordinator.v1.TaskService/SubmitTasks"


@pytest.fixture
async def tokens() -> AsyncIterator[Tokens]:
    tokens = Tokens()
    tokens.verifier.start_polling()
    yield tokens
    await tokens.verifier.close()


@pytest.mark.parametrize(
    "fields",
    [
        {"name": "a b"},
        {"role": "master"},
        {"ttl_s": 0},
        {"ttl_s": math.nan},
        {"ttl_s": math.inf},
        {"secret_hash": b""},
        {"scope": {"priority_max": "P9"}},
        {"role": "operator", "scope": {"user": "ann"}},
    ],
)
def test_invalid_tokens_are_refused(fields: dict[str, Any]) -> None:
    """A token needs a valid name, a caller's role, a finite lifetime and a hash."""
    with pytest.raises(Refused):
        Tokens().create(**fields)


def test_expiry_frees_names_and_capacity() -> None:
    """Names are unique and the table is bounded, but expired tokens count for neither."""
    tokens = Tokens()
    for number in range(TOKENS_MAX):
        tokens.create(name=f"t{number}")
    for name, message in (("t0", "exists"), ("more", "limit")):
        with pytest.raises(Refused, match=message):
            tokens.create(name=name)
    tokens.draft.time_ms = WallMs(61_000)
    tokens.create(name="t0", scope={"user": "ann", "tasks": ["chat"], "priority_max": "P2"})
    assert list(TOKENS.of(tokens.draft)) == ["t0"]
    assert TOKENS.of(decode_snapshot(encode_snapshot(tokens.draft.finish()))) == TOKENS.of(tokens.draft)
    with pytest.raises(Refused, match="no token 't1'"):
        revoke_token(tokens.draft, RevokeToken(name="t1"))


async def test_a_new_token_works_immediately_within_its_role(tokens: Tokens) -> None:
    """Tokens created after the last poll are found."""
    assert (await tokens.verifier.authorize(tokens.create(), SUBMIT)).name == "web"
    with pytest.raises(Forbidden, match="service or operator"):
        await tokens.verifier.authorize(tokens.create(name="monitor", role="reader"), SUBMIT)


async def test_known_tokens_work_without_masters_until_they_expire(tokens: Tokens) -> None:
    """An unknown token is reported as unverifiable rather than invalid."""
    secret = tokens.create()
    await tokens.verifier.authorize(secret, SUBMIT)
    tokens.has_leader = False
    with pytest.raises(Unreachable):
        await tokens.verifier.authorize(new_secret(), SUBMIT)
    await tokens.verifier.authorize(secret, SUBMIT)
    tokens.draft.time_ms = WallMs(61_000)
    with pytest.raises(Unauthenticated, match="'web' has expired"):
        await tokens.verifier.authorize(secret, SUBMIT)


async def test_invalid_tokens_share_one_fetch(tokens: Tokens) -> None:
    """Unauthenticated callers cannot flood the masters."""
    secrets = ["", "Basic eDp5", "fleet_\udcff", *(new_secret() for _ in range(100))]
    errors = await asyncio.gather(*(tokens.verifier.authorize(s, SUBMIT) for s in secrets), return_exceptions=True)
    assert {type(error) for error in errors} == {Unauthenticated}
    assert tokens.fetches <= 2


async def test_a_user_token_has_the_intersection_of_both_scopes_until_it_expires(tokens: Tokens) -> None:
    """Neither the signer nor the cache of verified signatures can extend it."""
    tokens.draft.time_ms = WallMs(int(time.time() * 1000))
    secret = tokens.create(scope={"tasks": ["a", "b"], "priority_max": "P2"}, ttl_s=9_999)
    minted = mint_user_token(secret, "ann", tasks=["b", "c"], priority_max="P0", ttl_s=60)
    assert (await tokens.verifier.authorize(minted, SUBMIT)).scope == Scope(
        "ann", frozenset("b"), "P2", needs_user=True, allow_schedules=False
    )
    assert not (await tokens.verifier.authorize(mint_user_token(secret, "ann", tasks=["c"]), SUBMIT)).scope.lists("c")
    for signer in (tokens.create(name="bob", scope={"user": "bob"}), tokens.create(name="monitor", role="reader")):
        with pytest.raises(Forbidden):
            await tokens.verifier.authorize(mint_user_token(signer, "ann"), SUBMIT)
    tokens.draft.time_ms = WallMs(tokens.draft.time_ms + 120_000)
    with pytest.raises(Unauthenticated, match="user token has expired"):
        await tokens.verifier.authorize(minted, SUBMIT)


async def test_a_users_stored_token_signs_nothing(tokens: Tokens) -> None:
    """Not even a token for the same user with the same limits."""
    tokens.draft.time_ms = SystemClock().wall_ms()
    link = tokens.create(scope={"user": "bob", "tasks": ["chat"]})
    with pytest.raises(Forbidden, match="a user's token cannot create tokens"):
        await tokens.verifier.identify(mint_user_token(link, "bob", tasks=["chat"]))


async def test_forged_user_tokens_are_refused(tokens: Tokens) -> None:
    """What a verifier knows cannot sign, and even the signer cannot omit the user or the expiry."""
    secret = tokens.create()
    claims, header = {"sub": "ann", "iat": 0, "exp": 60}, {"kid": public_key(secret).hex()}
    key = jwt.Key.load(_signing_key(secret), "EdDSA")
    hash_as_key = jwt.Key.load(Ed25519PrivateKey.from_private_bytes(hash_secret(secret)), "EdDSA")
    await tokens.verifier.authorize(jwt.encode(claims, key, "EdDSA", header), SUBMIT)
    changes: list[dict[str, Any]] = [{"sub": ""}, {"exp": None}, {"exp": 10**6}, {"exp": math.nan}, {"tasks": []}]
    changes += [{"iat": 10**6, "exp": 10**6 + 1}, {"tasks": [1]}, {"priority_max": 0}]
    for forged in (
        jwt.encode(claims, None, "none", header),  # type: ignore[arg-type]
        jwt.encode(claims, jwt.Key.from_secret(public_key(secret)), "HS256", header),
        jwt.encode(claims, hash_as_key, "EdDSA", header),
        jwt.encode(claims, key, "EdDSA"),
        *(jwt.encode(claims | change, key, "EdDSA", header) for change in changes),
        "a.b.\udcff",
    ):
        with pytest.raises(Unauthenticated):
            await tokens.verifier.authorize(forged, SUBMIT)


@pytest.mark.parametrize("options", [{"user": ""}, {"tasks": []}, {"priority_max": "high"}, {"ttl_s": 10**6}])
def test_minting_refuses_empty_and_invalid_limits(options: dict[str, Any]) -> None:
    """An empty value must not yield a token without that limit."""
    with pytest.raises(InvalidRequest):
        mint_user_token(new_secret(), **{"user": "ann", **options})


async def test_a_user_may_schedule_only_if_allowed(tokens: Tokens) -> None:
    """A service always may."""
    tokens.draft.time_ms = SystemClock().wall_ms()
    service = tokens.create()
    phone = tokens.create(name="phone", scope={"user": "ann"})
    allowed = [
        service,
        mint_user_token(service, "ann", allow_schedules=True),
        tokens.create(name="planner", scope={"user": "ann", "allow_schedules": True}),
    ]
    refused = [phone, mint_user_token(service, "ann")]
    for secret in allowed + refused:
        assert (await tokens.verifier.identify(secret)).scope.allow_schedules == (secret in allowed)


async def test_a_token_in_use_is_reported_from_its_last_week_until_it_is_revoked(tokens: Tokens) -> None:
    """A forgotten token is not, and the report does not end when the callers begin to fail."""
    web = tokens.create(ttl_s=30 * DAY_S)
    await tokens.verifier.identify(tokens.create(name="forgotten", ttl_s=30 * DAY_S))
    assert tokens.expiring_after(22) == []
    await tokens.verifier.identify(web)
    assert tokens.expiring_after(0.9) == []
    assert tokens.expiring_after(0.2) == ["web"]
    tokens.expiring_after(8)
    with pytest.raises(Unauthenticated):
        await tokens.verifier.identify(web)
    assert tokens.expiring_after(0) == ["web"]
    revoke_token(tokens.draft, RevokeToken(name="web"))
    await tokens.verifier.refresh_soon().wait()
    assert tokens.expiring_after(0) == []


async def test_a_use_in_the_gateways_process_counts_in_its_worker(tokens: Tokens) -> None:
    web = tokens.create(ttl_s=30 * DAY_S)
    await tokens.restart()
    tokens.expiring_after(24)
    await tokens.verifier.identify(web)
    uses_ms = tokens.verifier.take_uses()
    assert tokens.expiring_after(0) == []
    tokens.verifier.note_uses(uses_ms | {b"revoked meanwhile": 1})
    assert tokens.expiring_after(0) == ["web"]


async def test_a_restart_does_not_hide_a_token_that_may_be_in_use(tokens: Tokens) -> None:
    """A weekly job may have had its last run before the restart. Without a use, the report ends at the expiry."""
    tokens.create(name="weekly", ttl_s=30 * DAY_S)
    tokens.create(name="unused", ttl_s=40 * DAY_S)
    tokens.expiring_after(25)
    tokens.create(name="session", ttl_s=DAY_S)
    tokens.expiring_after(0.9)
    await tokens.restart()
    tokens.create(name="new", ttl_s=2 * DAY_S)
    await tokens.verifier.refresh_soon().wait()
    assert tokens.expiring_after(0) == ["weekly"]
    assert tokens.expiring_after(1.9) == ["weekly"]
    assert tokens.expiring_after(3) == []
    assert tokens.expiring_after(8) == []  # "unused" is in its last week, but has not been seen for a whole one.
    tokens.expiring_after(2)
    await tokens.restart()
    assert tokens.expiring_after(0) == []


async def test_short_lived_tokens_are_reported_late_or_never(tokens: Tokens) -> None:
    """A service token that only signs user tokens is in use."""
    tokens.draft.time_ms = SystemClock().wall_ms()
    await tokens.verifier.identify(mint_user_token(tokens.create(name="signer", ttl_s=4 * DAY_S), "ann"))
    await tokens.verifier.identify(tokens.create(name="session", ttl_s=DAY_S))
    assert tokens.expiring_after(0.9) == []
    assert tokens.expiring_after(2) == []
    assert tokens.expiring_after(0.2) == ["signer"]
