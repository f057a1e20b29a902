"""The JWTs and documents that a real provider would not produce, and how often it is asked."""

import asyncio
import time
from collections.abc import AsyncIterator
from typing import Any

import jwt
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer as Server
from cryptography.hazmat.primitives.asymmetric import ec

from coordinator.common.config.sections.sign_in import SignInSettings
from coordinator.common.model.clock import ManualClock
from coordinator.common.model.errors import Unauthenticated, Unreachable
from coordinator.common.model.keys import SYSTEM_PREFIX
from worker_agent.tasks.rpc.issuer import FETCH_PAUSE_S, Issuer

KEY, OTHER_KEY = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
SHARED = b"x" * 32

ANN = {"email": "ann", "email_verified": True}


class Site:
    """An issuer with a path, which has only the metadata of RFC 8414, and also publishes a symmetric key."""

    def __init__(self) -> None:
        self.url, self.fetches, self.clock = "", 0, ManualClock()
        public = jwt.algorithms.ECAlgorithm.to_jwk(KEY.public_key(), as_dict=True)
        shared = jwt.algorithms.HMACAlgorithm.to_jwk(SHARED, as_dict=True)
        self.keys: object = {"keys": [public | {"kid": "a"}, shared | {"kid": "shared"}]}
        self.issuer: Issuer

    async def serve(self, request: web.Request) -> web.Response:
        if request.path == "/.well-known/oauth-authorization-server/tenant":
            return web.json_response({"issuer": self.url, "jwks_uri": f"{self.url}/keys"})
        self.fetches += request.path == "/tenant/keys"
        return web.json_response(self.keys, status=200 if request.path == "/tenant/keys" else 404)

    async def identify(self, key: Any = KEY, algorithm: str = "ES256", kid: str = "a", **changes: object) -> Any:
        now_s = int(time.time())
        claims = {"iss": self.url, "aud": ["x", "app"], "iat": now_s, "exp": now_s + 60} | ANN | changes
        present = {name: value for name, value in claims.items() if value is not None}
        signing_key = key and jwt.Key.load(key, algorithm)
        return await self.issuer.identify(jwt.encode(present, signing_key, algorithm, {"kid": kid}))


@pytest.fixture
async def site() -> AsyncIterator[Site]:
    site, application = Site(), web.Application()
    application.router.add_get("/{path:.*}", site.serve)
    async with Server(application) as server:
        site.url = str(server.make_url("/tenant"))
        site.clock.advance(time.time() - site.clock.wall_ms() / 1000)
        site.issuer = Issuer(
            SignInSettings(site.url, audiences=("app",), user_claim="email", tasks=("chat",)), site.clock
        )
        yield site
        await site.issuer.close()


async def test_only_complete_and_current_tokens_with_a_public_key_are_accepted(site: Site) -> None:
    assert (await site.identify()).scope.user == "ann"
    soon_s = int(time.time()) + 50
    cases: list[dict[str, Any]] = [{name: None} for name in ("aud", "email", "iat", "exp")]
    cases += [{"iss": "https://other"}, {"aud": "x"}, {"nbf": soon_s}, {"iat": soon_s}, {"exp": soon_s - 55}]
    cases += [{"email": each} for each in ("", 7, ["ann"], SYSTEM_PREFIX)]
    cases += [{"email_verified": each} for each in (None, False, "false", "", 1)]
    cases += [{"key": OTHER_KEY}, {"key": None, "algorithm": "none"}, {"exp": float("inf")}]
    cases += [{"key": SHARED, "algorithm": "HS256", "kid": kid} for kid in ("a", "shared")]
    for case in cases:
        with pytest.raises(Unauthenticated):
            await site.identify(**case)
    assert (await site.identify(iss=None), await site.issuer.identify("junk")) == (None, None)


async def test_another_claim_can_stand_for_the_audience(site: Site) -> None:
    """Only that claim counts then, and only as a whole."""
    await site.issuer.close()
    settings = SignInSettings(site.url, audiences=("app",), audience_claim="client_id", tasks=("chat",))
    site.issuer = Issuer(settings, site.clock)
    for audience in (None, "other"):
        token = await site.identify(sub="bob", aud=audience, client_id="app")
        assert token.scope.user == "bob"
    wrong_ids: list[object] = [None, "other", "ap", "app2", {"app": 1}, []]
    for client_id in wrong_ids:
        with pytest.raises(Unauthenticated, match="client_id"):
            await site.identify(sub="bob", client_id=client_id)


async def test_a_cached_token_expires(site: Site) -> None:
    now_s = int(time.time())
    claims = {"iss": site.url, "aud": "app", "iat": now_s, "exp": now_s + 60} | ANN
    token = jwt.encode(claims, jwt.Key.load(KEY, "ES256"))
    assert await site.issuer.identify(token)
    site.clock.advance(61)
    with pytest.raises(Unauthenticated, match="expired"):
        await site.issuer.identify(token)


async def test_a_flood_of_unknown_keys_causes_one_fetch(site: Site) -> None:
    for _ in range(3):
        found = await asyncio.gather(*(site.identify(kid=str(n)) for n in range(50)), return_exceptions=True)
        assert {type(each) for each in found} == {Unauthenticated}
    assert site.fetches == 1


@pytest.mark.parametrize("document", [[], {"keys": []}, {"keys": "x" * 300_000}], ids=["list", "empty", "large"])
async def test_a_bad_document_keeps_the_cached_keys(site: Site, document: object) -> None:
    await site.identify()
    site.keys = document
    site.clock.advance(FETCH_PAUSE_S + 1)
    with pytest.raises(Unreachable):
        await site.identify(kid="new")
    with pytest.raises(Unauthenticated):
        await site.identify(OTHER_KEY)
    assert await site.identify()
