"""Webhooks and their verifiers, in memory."""

import base64
import importlib
import io
import json
import sys
import urllib.request
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any, ClassVar, Self
from urllib.parse import urlencode
from xml.etree import ElementTree

import pytest
from pydantic import BaseModel, model_validator
from standardwebhooks.webhooks import Webhook, WebhookAsymmetricSigner
from twilio.request_validator import RequestValidator

from coordinator.api.v1.catalog_pb2 import Catalog
from coordinator.common.model.errors import ConfigError, Forbidden, InvalidRequest, Unreachable
from coordinator.common.model.scope import Scope
from tests.support.webhooks import (
    ENVIRONMENT,
    PUBLIC_URL,
    SECRET,
    TWILIO_TOKEN,
    GoogleKey,
    Signed,
    sms,
    standard_request,
    twilio_request,
)
from worker_agent import App, Context
from worker_agent.tasks.gateway.openapi import openapi_document
from worker_agent.testing import AppTester
from worker_agent.webhooks import GooglePubSub, Reply, StandardWebhooks, Submit, Twilio, WebhookRequest, google

ANN, EVE = "+15551110000", "+15552220000"


def make_app(path: str, verifier: Any, route: Callable[[WebhookRequest], object]) -> App:
    app = App()

    @app.task
    async def note(ctx: Context, text: str) -> None:
        await ctx.state.append("notes", text)

    app.webhook(path, verify=verifier)(route)
    return app


def twilio_app() -> App:
    def route(request: WebhookRequest) -> Submit:
        return Submit("note", {"text": request.form["Body"]}, user=request.form["From"])

    return make_app("/sms", Twilio(TWILIO_TOKEN, url=PUBLIC_URL), route)


def resplit(request: Signed, url: str = "", **fields: str) -> Signed:
    """Keep a request's signature, and give it other fields with the same concatenation."""
    forged = twilio_request(url or request.url, **fields)
    assert forged.headers == request.headers
    return forged


async def test_moved_boundaries_make_no_new_task_and_no_other_sender() -> None:
    """A captured request with the same signature and other fields is a redelivery, or is refused."""
    request = twilio_request("/sms", Body="hi Cat", From=ANN, FromCity="OSLO", MessageSid="SM12ab")
    async with AppTester(twilio_app()) as tester:
        await tester.webhook(*request)
        await tester.webhook(*resplit(request, Body="hi ", C="at", From=ANN, FromCity="OSLO", MessageSi="dSM12ab"))
        for fields in (
            {"Body": "hi Cat", "From": f"{ANN}FromCityOSLO"},
            {"Body": f"hi CatFrom{ANN}", "From": "CityOSLO"},
            {"Body": f"hi CatFrom{ANN}FromCityOSLO"},
        ):
            with pytest.raises(Forbidden):
                await tester.webhook(*resplit(request, MessageSid="SM12ab", **fields))
        planted = twilio_request("/sms", Body=f"payFrom{ANN}G", From=EVE, MessageSid="SM1")
        with pytest.raises(Forbidden, match="ambiguous"):
            await tester.webhook(*resplit(planted, Body="pay", From=ANN, G=f"From{EVE}", MessageSid="SM1"))
        resumed = twilio_request("/sms?resume=abA", Body="hi", From=ANN)
        with pytest.raises(Forbidden):
            await tester.webhook(*resplit(resumed, "/sms?resume=ab", A="", Body="hi", From=ANN))
        assert tester.state[ANN] == {"notes": ["hi Cat"]}


@pytest.mark.parametrize(
    ("sent", "forged"),
    [
        *(
            ({"Body": f"payFrom{ANN}G", "From": sender}, {"Body": "pay", "G": f"From{sender}"})
            for sender in ("sip:eve@evil.example", "client:eve", "Anonymous", "EVE")
        ),
        ({"Body": f"payFrom{ANN}", "From": "sip:eve"}, {"Body": "pay", "Fromsip": ":eve"}),
        ({"Body": "pay", "From": f"sip:From{ANN}G@x"}, {"Body": "payFromsip:", "G": "@x"}),
        ({"Body": "pay", "From": f"sip:From{ANN}G@x"}, {"Body": "pay", "Fr": "omsip:", "G": "@x"}),
        ({"Body": "payForwarded", "From": f"sip:From{ANN}G@x"}, {"Body": "pay", "ForwardedFrom": "sip:", "G": "@x"}),
        ({"Body": "", "CallSid": "1", "From": "eve", "Sip": f"From{ANN}"}, {"Body": "CallSid1FromeveSip"}),
    ],
)
async def test_a_sender_without_a_number_cannot_pose_as_one(sent: dict[str, str], forged: dict[str, str]) -> None:
    """Eve plants Ann's number in a request that Twilio signs, and moves the boundaries to it."""
    async with AppTester(twilio_app()) as tester:
        with pytest.raises(Forbidden, match="ambiguous"):
            await tester.webhook(*resplit(twilio_request("/sms", **sent), From=ANN, **forged))


async def test_twilio_refuses_wrong_and_malformed_requests() -> None:
    """Only the exact signed request passes, also for a forwarded call."""
    request = sms(ANN, "hi")
    async with AppTester(twilio_app()) as tester:
        for forged in (
            request._replace(headers={}),
            request._replace(url="/sms?x=1"),
            request._replace(body=request.body + b"&" + urlencode({"From": ANN}).encode()),
            request._replace(body=b"\xff=%ff"),
        ):
            with pytest.raises(Forbidden):
                await tester.webhook(*forged)
        await tester.webhook(*twilio_request("/sms", Body="From 123 Fromage", ForwardedFrom=EVE, From=ANN))
        assert tester.state[ANN] == {"notes": ["From 123 Fromage"]}


async def test_each_answer_in_a_call_is_a_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    """A caller who says the same twice gets two turns, and a redelivery gets the same reply."""
    for name, value in ENVIRONMENT.items():
        monkeypatch.setenv(name, value)
    phone, turns = importlib.import_module("tests.support.apps.phone"), []

    async def answer(ctx: Context, message: str) -> str:
        turns.append(message)
        return f"turn {len(turns)}"

    monkeypatch.setattr(phone.app.handlers["answer"], "function", answer)
    monkeypatch.setattr(phone, "answer", answer)
    call, said = {"From": ANN, "CallSid": "CA1"}, []
    async with AppTester(phone.app, replay=False) as tester:
        reply = await tester.webhook(*twilio_request("/call", **call))
        for _ in range(2):
            action = next(ElementTree.fromstring(reply.body).iter("Gather")).attrib["action"]
            reply = await tester.webhook(*(request := twilio_request(action, SpeechResult="yes", **call)))
            assert await tester.webhook(*request) == reply
            said.append(ElementTree.fromstring(reply.body).findtext("Gather/Say"))
        with pytest.raises(InvalidRequest, match="next_turn_url"):
            await tester.webhook(*twilio_request("/call", SpeechResult="yes", **call))
    assert said == ["turn 1", "turn 2"]


async def test_a_standard_webhook_is_identified_by_its_id() -> None:
    """A redelivery has a new time and signature. An old or changed request is refused."""
    app = make_app("/in", StandardWebhooks(SECRET), lambda request: Submit("note", request.json(), user="ann"))
    now, event = datetime.now(UTC), {"text": "hi"}
    async with AppTester(app) as tester:
        for age_s in (60, 0):
            request = standard_request("/in", event, "one", now - timedelta(seconds=age_s))
            assert (await tester.webhook(*request)).status == 204
        for forged in (request._replace(body=b"{}"), standard_request("/in", event, "two", now - timedelta(hours=1))):
            with pytest.raises(Forbidden):
                await tester.webhook(*forged)
        assert tester.state["ann"] == {"notes": ["hi"]}


async def test_pub_sub_checks_the_token_and_caches_the_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the account's token for the audience passes. Unknown keys cause few fetches, and a rotation is followed."""
    key = GoogleKey()
    push, public = key.push, key.public
    published: dict[str, str] = {}
    fetches = []

    def urlopen(url: str, timeout: float) -> io.StringIO:
        fetches.append(url)
        return io.StringIO(json.dumps(published))

    def route(request: WebhookRequest) -> Submit:
        return Submit("note", {"text": GooglePubSub.data(request).hex()}, user="ann")

    monkeypatch.setattr(urllib.request, "urlopen", urlopen)
    async with AppTester(make_app("/in", GooglePubSub(audience="aud", service_account="push@p"), route)) as tester:
        with monkeypatch.context() as patch:
            patch.setattr(google, "FETCH_PAUSE_S", -1)
            with pytest.raises(Unreachable):
                await tester.webhook(*push())
            published["a"] = public
            await tester.webhook(*push())
        await tester.webhook(*push())
        wrong: list[dict[str, Any]] = [
            {"aud": "x"},
            {"email": "x"},
            {"email_verified": False},
            {"iss": "x"},
            {"exp": 1},
        ]
        unsigned = {"Authorization": push().headers["Authorization"][:-8]}
        for forged in (
            *(push(**each) for each in wrong),
            push("b"),
            push()._replace(headers=unsigned),
            Signed("/in", b"", {}),
        ):
            with pytest.raises(Forbidden):
                await tester.webhook(*forged)
        assert len(fetches) == 2
        published["b"] = public
        monkeypatch.setattr(google, "FETCH_PAUSE_S", -1)
        await tester.webhook(*push("b"))
        assert tester.state["ann"] == {"notes": ["fb6869"] * 2}


@pytest.mark.parametrize(
    ("returned", "message"),
    [
        (Submit("other", user="ann"), "not a task"),
        (Submit("note", {"text": "hi"}, user=""), "invalid user"),
        (Submit("note", user="ann"), "text"),
        (Reply(content_type="a/b\r\nX: y"), "invalid Reply"),
        (Reply(headers={"X-A": "b\r\nX: y"}), "invalid Reply"),
        ("text", "return a Submit"),
    ],
)
async def test_a_wrong_return_value_is_explained(returned: object, message: str) -> None:
    """The error names what the function must change."""
    async with AppTester(make_app("/in", StandardWebhooks(SECRET), lambda _: returned)) as tester:
        with pytest.raises(InvalidRequest, match=message):
            await tester.webhook(*standard_request("/in", {}))


class Order(BaseModel):
    items: set[int]
    validations: ClassVar[list[int]] = []

    @model_validator(mode="after")
    def count(self) -> Self:
        self.validations.append(len(self.items))
        return self


@pytest.mark.parametrize(("size", "validations"), [(3, [3]), (5_000, []), (30_000, [])])
async def test_routing_validates_only_arguments_that_are_cheap(size: int, validations: list[int]) -> None:
    """The others are left to the task, because the sender's values could block a process that users share."""
    order = Order.model_construct(items=set(range(size)))
    app = make_app("/in", StandardWebhooks(SECRET), lambda _: Submit("place", {"order": order}, user="ann"))

    @app.task
    async def place(order: Order) -> None:
        pass

    Order.validations.clear()
    await app.webhooks["/in"].route(WebhookRequest("/in", "", {}, b""), app.submittable())
    assert Order.validations == validations


def test_a_wrong_declaration_fails_at_import(monkeypatch: pytest.MonkeyPatch) -> None:
    """A reserved path, too long a wait, an empty secret and a missing extra each give one error."""
    twilio = Twilio(TWILIO_TOKEN, url=PUBLIC_URL)
    with pytest.raises(ValueError, match="outside /v1"):
        App().webhook("/v1/tasks", verify=twilio)(print)
    with pytest.raises(ValueError, match="0 to 12"):
        App().webhook("/sms", verify=twilio, wait_s=15)(print)
    with pytest.raises(ValueError, match="empty"):
        StandardWebhooks("")
    monkeypatch.setitem(sys.modules, "twilio.request_validator", None)
    with pytest.raises(ConfigError, match=r"fleet-coordinator\[webhooks\]"):
        Twilio(TWILIO_TOKEN, url=PUBLIC_URL)


def test_twilios_links_keep_the_apps_query() -> None:
    twilio, request = Twilio(TWILIO_TOKEN, url=PUBLIC_URL), WebhookRequest("/call", "shop=a%26b&resume=0", id="1")
    assert twilio.resume_url(request) == f"{PUBLIC_URL}/call?shop=a%26b&resume=1"
    assert twilio.next_turn_url(request) == f"{PUBLIC_URL}/call?shop=a%26b&turn=1"


def test_two_paths_cannot_accept_the_same_signature() -> None:
    """Otherwise an event for one could be replayed at the other. Twilio signs the path."""

    def register(*verifiers: Any) -> None:
        app = App()
        for number, verifier in enumerate(verifiers):
            app.webhook(f"/in{number}", verify=verifier)(lambda _: None)

    pushes = [GooglePubSub(audience=audience, service_account="push@p") for audience in ("a", "a", "b")]
    for pair in ([StandardWebhooks(SECRET), StandardWebhooks(SECRET.removeprefix("whsec_"))], pushes[:2]):
        with pytest.raises(ValueError, match="/in0 and /in1 have the same secret"):
            register(*pair)
    twilio = Twilio("token", url="https://agent.example.com")
    register(StandardWebhooks(SECRET), StandardWebhooks("whsec_b3RoZXI="), *pushes[1:], twilio, twilio)


def test_headers_are_found_in_any_case() -> None:
    headers = WebhookRequest("/in", headers={"X-Event": "a"}).headers
    assert (headers["x-EVENT"], headers.get("X-Event"), "X-EVENT" in headers) == ("a", "a", True)
    assert dict(headers) == {"x-event": "a"}


def test_the_openapi_document_asks_no_token_for_a_webhook() -> None:
    operation = openapi_document(Catalog(), Scope(), ["/sms"])["paths"]["/sms"]["post"]
    assert operation["security"] == []
    assert {"200", "204"} <= operation["responses"].keys()


@pytest.mark.parametrize("algorithm", ["HMAC_SHA1", "HMAC_SHA256"])
async def test_twilio_may_sign_with_a_shared_key(algorithm: str) -> None:
    """The auth token still serves for other requests, and a verifier that lacks the key says so."""
    plain = sms(ANN, "hi")
    form = WebhookRequest("/sms", body=plain.body).form
    settings = f"key=webhooks_sharedkey_1,algorithm={algorithm}"
    signature = RequestValidator("shared").compute_signature(f"{PUBLIC_URL}/sms", form, algorithm)

    def request(settings: str) -> WebhookRequest:
        headers = {"X-Twilio-Signature": signature, "X-Twilio-Webhooks-Signature-Settings": settings}
        return WebhookRequest("/sms", "", headers, plain.body)

    with pytest.raises(Forbidden, match="shared_key"):
        await Twilio(TWILIO_TOKEN, url=PUBLIC_URL).verify(request(settings))
    verifier = Twilio(TWILIO_TOKEN, url=PUBLIC_URL, shared_key="shared")
    assert await verifier.verify(request(settings))
    assert await verifier.verify(WebhookRequest("/sms", "", plain.headers, plain.body))
    with pytest.raises(Forbidden, match="algorithm"):
        await verifier.verify(request("key=1,algorithm=NONE"))
    with pytest.raises(Forbidden):
        await Twilio(TWILIO_TOKEN, url=PUBLIC_URL, shared_key="other").verify(request(settings))


async def test_a_challenge_is_answered_and_starts_no_task() -> None:
    """It need not be signed, and its body is no event even if it is."""
    app = make_app("/in", StandardWebhooks(SECRET), lambda request: Submit("note", request.json(), user="ann"))
    signed = standard_request("/in", {"text": "hi"})
    async with AppTester(app) as tester:
        for headers in {}, signed.headers:
            reply = await tester.webhook("/in", signed.body, headers | {"Webhook-Challenge": "abc="})
            assert reply.status == 204
            Webhook(SECRET).verify_endpoint_verification_response("abc=", reply.headers["webhook-challenge-response"])
        assert not tester.state.get("ann")


async def test_a_standard_webhook_may_be_signed_with_a_private_key() -> None:
    """The signature is valid for one endpoint, and the public key cannot serve as a secret."""
    signer = WebhookAsymmetricSigner("whsk_" + base64.b64encode(bytes(range(32))).decode())
    with pytest.raises(ValueError, match="endpoint_id"):
        StandardWebhooks(signer.public_key())
    with pytest.raises(ValueError, match="endpoint_id"):
        StandardWebhooks(SECRET, endpoint_id="ep_1")
    verifier = StandardWebhooks(signer.public_key(), endpoint_id="ep_1")
    now = datetime.now(UTC)

    def request(endpoint_id: str) -> WebhookRequest:
        headers = {"webhook-id": "one", "webhook-timestamp": str(int(now.timestamp()))}
        return WebhookRequest("/in", "", headers | {"webhook-signature": signer.sign(endpoint_id, "one", now, "")})

    assert await verifier.verify(request("ep_1")) == "one"
    with pytest.raises(Forbidden):
        await verifier.verify(request("ep_2"))
