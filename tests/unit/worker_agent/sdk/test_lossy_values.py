"""What JSON cannot say about a value is kept, or else reported: unset fields, time zones and hidden attributes."""

import asyncio
import json
import re
from collections import deque
from copy import deepcopy
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from decimal import Decimal
from typing import Annotated, Any, Literal, Self, cast
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import numpy
import pytest
from dateutil import tz  # type: ignore[import-untyped]
from pydantic import (
    AliasChoices,
    BaseModel,
    Field,
    PlainSerializer,
    PlainValidator,
    PrivateAttr,
    RootModel,
    model_serializer,
    model_validator,
)

from coordinator.api.v1.state_pb2 import Mutation, ReadRequest, WriteRequest
from coordinator.client import InvalidArguments, InvalidRequest
from coordinator.common.model.unset_lists import join_unset
from coordinator.fleet.tasks import payloads
from coordinator.fleet.tasks.arguments import arguments_to_json
from coordinator.fleet.tasks.losses import refuses_losses
from coordinator.fleet.tasks.unset_fields import find_unset, load_with_unset, with_unset
from coordinator.fleet.tasks.unset_spacing import without_spacing
from coordinator.fleet.tasks.waits import check_signal, new_signal
from tests.unit.worker_agent.sdk.test_replay import crash_once, from_before_upgrade, retried, run, serve
from tests.unit.worker_agent.sdk.test_step_values import returning
from worker_agent import App, Context, Step
from worker_agent.cluster.state import writes
from worker_agent.runtime.replay.entries.identity import identify
from worker_agent.runtime.user_state import typed_values
from worker_agent.runtime.values.payloads import ResultType, task_result_decoder
from worker_agent.sdk.handler import Handler
from worker_agent.testing import AppTester

# Unset fields


class Address(BaseModel):
    city: str | None = None
    street: str | None = None


class Patch(BaseModel):
    kind: Literal["patch"] = "patch"
    name: str | None = None
    email: str | None = Field(default=None, alias="eMail")
    tax: float = 0
    tags: list[str] = Field(default_factory=list)
    address: Address = Field(default_factory=Address)


class Removal(BaseModel):
    kind: Literal["removal"] = "removal"


PATCHES = [Patch(name=None), Patch(tax=0, address=Address(city="Oslo")), Removal()]
GIVEN = [{"name": None}, {"tax": 0, "address": {"city": "Oslo"}}, {}]


def given(models: list[Any]) -> list[dict[str, Any]]:
    return [each.model_dump(exclude_unset=True) for each in models]


@pytest.mark.parametrize("is_by_name", [False, True])
async def test_an_argument_keeps_its_unset_fields(is_by_name: bool) -> None:
    """A field that was set to its default stays set. This holds for a caller, a parent and a schedule."""
    app = App()
    seen = []

    @app.task
    async def update(patches: list[Patch | Removal]) -> None:
        seen.append(given(patches))

    task: Any = "update" if is_by_name else update

    @app.task
    async def parent(ctx: Context) -> None:
        await ctx.call(task, {"patches": PATCHES})
        await ctx.schedule("later", task, {"patches": PATCHES}, at=await ctx.now() + timedelta(hours=1))

    async with AppTester(app) as tester:
        await tester.run(task, {"patches": PATCHES})
        await tester.run(parent, user="ann")
        await tester.advance(3_700)
    assert seen == [GIVEN] * 3


async def test_a_dictionary_parameter_gets_every_field() -> None:
    app = App()

    @app.task
    async def echo(address: dict[str, Any]) -> Any:
        return address

    async with AppTester(app) as tester:
        assert await tester.run(echo, {"address": Address(city="Oslo")}) == {"city": "Oslo", "street": None}


@pytest.mark.parametrize("unset", [{"address": {"city": True}}, {"address": 1, "other": {}}, ["address"]])
async def test_a_caller_cannot_hide_a_value_as_unset(unset: object) -> None:
    """A handler may check what `exclude_unset` shows, and then use the model."""
    app = App()

    @app.task
    async def update(address: Address) -> Any:
        return given([address])

    async with AppTester(app) as tester:
        assert await tester.run(update, {"address": {"city": "Oslo"}, "$unset": unset}) == [{"city": "Oslo"}]
        with pytest.raises(InvalidArguments, match="other"):
            await tester.run(update, {"address": {}, "$unset": unset, "other": 1})


@pytest.mark.parametrize("hint", [Any, list[Address]])
async def test_a_steps_result_keeps_its_unset_fields(hint: Any) -> None:
    seen = []

    async def handler(ctx: Context) -> None:
        seen.append(given(await ctx.step(Step("extract", inputs=[]), returning([Address(city=None)], hint))))
        crash_once(ctx)

    await retried(serve(handler, replay=False))
    assert seen == [[{"city": None}]] * 2


def test_a_result_with_unset_fields_survives_the_renaming_of_its_class() -> None:
    class Place(Address):
        pass

    text, _ = ResultType.annotated(Address).store(Address(city="Oslo"), "it", 1_000)
    assert json.loads(text) == {"$models": ["annotated", {"street": True}], "value": {"city": "Oslo", "street": None}}
    place = ResultType.annotated(Place).decode(text)
    assert (type(place), given([place])) == (Place, [{"city": "Oslo"}])


class Handle:
    """Only the model that holds it knows its JSON form."""


class WithHandle(BaseModel):
    handle: Annotated[Handle, PlainValidator(lambda _: Handle()), PlainSerializer(lambda _: "handle")]
    note: str = ""


async def test_a_model_that_only_its_own_json_can_hold_keeps_its_unset_fields() -> None:
    async def handler(ctx: Context) -> Any:
        model = WithHandle(handle=Handle())
        await ctx.cache.set("model", model)
        return given([await ctx.cache.get("model"), await ctx.step(Step("load", inputs=[]), returning(model, Any))])

    async with serve(handler) as tester:
        assert await run(tester) == [{"handle": "handle"}] * 2


async def test_a_tasks_result_keeps_its_unset_fields() -> None:
    """This holds for a caller, a parent and its replay. A call by name gets every field."""
    app = App()
    seen = []

    @app.task
    async def extract() -> list[Patch | Removal]:
        return list[Any](PATCHES)

    @app.task
    async def parent(ctx: Context) -> Any:
        seen.append(given(await ctx.call(extract)))
        await ctx.sleep(3_600)
        return await ctx.call("extract")

    async with AppTester(app) as tester:
        assert given(await tester.run(extract)) == GIVEN
        assert await tester.run(parent) == [each.model_dump(by_alias=True) for each in PATCHES]
    assert len(seen) > 1
    assert seen == [GIVEN] * len(seen)


async def test_a_pipelines_next_stage_gets_the_unset_fields() -> None:
    app = App()

    @app.task
    async def extract() -> Any:
        return PATCHES

    @app.task
    async def update(patches: list[Patch | Removal]) -> Any:
        return given(patches)

    app.pipeline("both", extract, update)
    async with AppTester(app) as tester:
        assert await tester.run("both") == GIVEN


def test_a_caller_cannot_hide_a_value_by_spacing() -> None:
    app = App()

    @app.task
    async def update(address: Address) -> None:
        pass

    arguments = app.handlers["update"].decode('{"address":{"city"  :"Oslo","street"  :null}}')
    assert given([arguments["address"]]) == [{"city": "Oslo"}]


@dataclass
class Move:
    to: Address


class Note(BaseModel):
    text: str = ""
    data: bytes = b""


class Holder(BaseModel):
    patch: Patch = Field(default_factory=Patch, alias="thePatch")
    by_number: dict[int, Address] = {}
    queue: deque[Address] = deque()
    move: Move | None = None
    addresses: RootModel[list[Address]] | None = None


@pytest.mark.parametrize(
    "model",
    [
        *PATCHES,
        Note(data=b"\xff"),
        Note(text='  :"text"  :1 \\'),
        Holder(thePatch=Patch(eMail=None)),
        Holder(by_number={2: Address(city=None), 1: Address(street=None)}),
        Holder(queue=deque([Address(city="Oslo")])),
        Holder(move=Move(Address(city="Oslo"))),
        Holder(addresses=RootModel[list[Address]]([Address(), Address(city="Oslo")])),
    ],
)
async def test_state_keeps_the_unset_fields(model: BaseModel) -> None:
    """This holds before and after the commit. Without a type, the value has every field."""

    async def handler(ctx: Context) -> None:
        await ctx.state.put("model", model)
        before = await ctx.state.get("model", type=type(model))
        await ctx.commit()
        after = await ctx.state.get("model", type=type(model))
        assert before == after == model
        assert given([before, after]) == given([model, model])
        assert await ctx.state.get("model") == payloads.to_plain(model)

    await run(serve(handler))


class Profile(BaseModel):
    id: UUID = Field(default_factory=uuid4)
    tags: list[str] = []
    name: str = ""


async def test_a_field_that_holds_data_comes_back_set() -> None:
    """Pydantic takes these for unset, and `exclude_unset` would lose them."""
    profile = Profile()
    profile.tags.append("new")

    async def handler(ctx: Context) -> Any:
        await ctx.state.put("profile", profile)
        return given([await ctx.state.get("profile", type=Profile)])

    assert await run(serve(handler)) == [{"id": str(profile.id), "tags": ["new"]}]


async def test_a_renamed_field_of_the_state_stays_unset() -> None:
    class Place(BaseModel):
        city: str | None = None
        road: str | None = Field(default=None, validation_alias=AliasChoices("road", "street"))

    async def handler(ctx: Context) -> Any:
        await ctx.state.put("home", Address(city="Oslo"))
        return given([await ctx.state.get("home", type=Place)])

    assert await run(serve(handler)) == [{"city": "Oslo"}]


SPACED = '{"city":"Oslo","street"  :null}'
"""What 0.2.0 has stored for `Address(city="Oslo")`."""


@pytest.mark.parametrize("text", [SPACED, without_spacing(SPACED)])
async def test_a_model_that_an_earlier_version_has_put_is_no_conflict(
    text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = App()

    @app.task
    async def move(ctx: Context) -> None:
        await ctx.state.get("home")
        await ctx.state.put("home", Address(city="Oslo"))
        await ctx.step("notify", print, "moving")
        await ctx.wait_for("moved")
        await ctx.state.put("home", Address(city="Bergen"))

    async with AppTester(app) as tester:
        with monkeypatch.context() as old_version:
            old_version.setattr(typed_values, "with_unset", lambda *_: text)
            task_id = await tester.start(move, user="ann")
        await tester.signal(task_id, "moved")
        await tester.result(task_id)


def test_the_spacing_of_0_2_0_is_still_read() -> None:
    text = f'[{{"a":{SPACED}}}]'
    [typed] = load_with_unset(text, task_result_decoder("extract", list[dict[str, Address]]))
    assert given([typed["a"]]) == [{"city": "Oslo"}]
    assert json.loads(arguments_to_json({"x": load_with_unset(text)}))["$unset"] == {
        "x": {"0": {"a": {"street": True}}}
    }


async def test_nothing_is_spaced_and_a_write_without_a_list_clears_it() -> None:
    async def put(ctx: Context) -> Address:
        await ctx.state.put("home", Address(city="Oslo"))
        return Address(city="Oslo")

    async def overwrite(ctx: Context) -> Any:
        await ctx.state.put("home", {"city": "Oslo", "street": None})
        await ctx.commit()
        return given([await ctx.state.get("home", type=Address)])

    async with serve(put, overwrite) as tester:
        _, row = tester._find(await tester.start("task", user="ann"))
        assert (row.task.result, row.task.unset_fields) == (without_spacing(SPACED), '{"street":true}')
        response = writes.read(ReadRequest(user="ann", keys=["home"]), cast(Any, tester._cluster.shard))
        assert response.items[0].value.decode() == without_spacing(SPACED)
        assert await tester.run("begin", user="ann") == [{"city": "Oslo", "street": None}]


def test_a_caller_cannot_write_what_looks_like_a_list() -> None:
    mutation = Mutation(key="home", put=join_unset("1", "{}").encode())
    with pytest.raises(InvalidRequest, match="starts with the reserved"):
        writes.check_write(WriteRequest(user="ann", mutations=[mutation]))


async def test_the_old_form_is_stored_until_every_worker_can_read_a_list() -> None:
    async def handler(ctx: Context) -> Address:
        await ctx.state.put("home", Address(city="Oslo"))
        return Address(city="Oslo")

    async with from_before_upgrade(serve(handler)) as tester:
        _, row = tester._find(await tester.start("task", user="ann"))
        assert (row.task.result, row.task.unset_fields) == (SPACED, "")
        assert tester._cluster.shard.rows["ann"]["home"].value.decode() == SPACED


def test_the_old_form_keeps_the_same_fields_at_any_depth() -> None:
    """A string may look like a key."""
    patches = [Patch(name='"tax":0,\\":'), *PATCHES]
    text = payloads.to_json(patches)
    spaced = with_unset(text, find_unset(patches), cluster_version=2)
    assert without_spacing(spaced) == text
    assert given(load_with_unset(spaced, task_result_decoder("extract", list[Patch | Removal]))) == given(patches)


@pytest.mark.parametrize("count", [2, 600], ids=["inline", "blobs"])
@pytest.mark.parametrize("way", ["caller", "parent", "step", "state", "pipeline", "copy"])
async def test_plain_json_that_is_passed_on_keeps_its_unset_fields(
    way: str, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whoever passes it on does not know its type. A large list is a blob, like a large value."""
    monkeypatch.setattr(Handler, "is_cheap", lambda *_: True)  # Otherwise a forked process tries large arguments first.
    app = App()
    patches = [Patch(name=None, address=Address(city="Oslo"))] * count
    patches.insert(1, Patch(name="x" * 2_000 * count))

    @app.task
    async def extract() -> list[Patch]:
        return patches

    @app.task
    async def forward(patches: list[dict[str, Any]]) -> Any:
        return patches

    @app.task
    async def update(patches: list[Patch]) -> Any:
        return given([patches[0], patches[-1]])

    @app.task
    async def parent(ctx: Context) -> Any:
        plain = await ctx.call("extract")
        if way == "step":
            plain = await ctx.step(Step("keep", inputs=[]), returning(plain, Any))
        if way == "copy":
            plain = [each | {} for each in deepcopy(plain)]
        if way == "state":
            await ctx.state.put("patches", plain)
            await ctx.commit()
            plain = await ctx.state.get("patches")
        await ctx.sleep(86_400)
        return await ctx.call("update", {"patches": plain})

    app.pipeline("all", extract, forward, update)
    async with AppTester(app, replay=False) as tester:
        if way == "caller":
            result = await tester.run("update", {"patches": await tester.run("extract")})
        else:
            result = await tester.run("all" if way == "pipeline" else "parent", user="ann")
    assert result == [{"name": None, "address": {"city": "Oslo"}}] * 2


@pytest.mark.parametrize("is_from_task", [False, True])
async def test_a_signal_keeps_its_unset_fields(is_from_task: bool) -> None:
    """This holds for its replay too."""
    app = App()

    @app.task
    async def edit(ctx: Context) -> Any:
        address = await ctx.wait_for("address", type=Address)
        await ctx.sleep(86_400)
        return given([address])

    @app.task
    async def send(ctx: Context, task_id: str) -> None:
        await ctx.signal(task_id, "address", Address(city=None))

    async with AppTester(app) as tester:
        task_id = await tester.start(edit, user="ann")
        if is_from_task:
            await tester.run(send, {"task_id": task_id}, user="ann")
        else:
            await tester.signal(task_id, "address", Address(city=None))
        await tester.advance(90_000)
        assert await tester.result(task_id) == [{"city": None}]


@pytest.mark.parametrize("unset", ["{", "{\n}", '"' + "x" * 200_000 + '"'], ids=["invalid", "line break", "large"])
def test_a_signal_with_an_unusable_list_is_refused(unset: str) -> None:
    signal = new_signal("address", {})
    signal.unset_fields = unset
    with pytest.raises(InvalidRequest, match="signal 'address'"):
        check_signal(signal)


def test_assigning_to_plain_json_sets_a_field() -> None:
    plain = load_with_unset(with_unset('{"city":null,"street":null}', find_unset(Address()), 3))
    plain["city"] = None
    assert find_unset(plain) == {"street": True}
    assert find_unset(plain | {"street": None}) == {}


def test_plain_json_is_the_same_input_of_a_step_as_in_0_2_0() -> None:
    plain = load_with_unset(SPACED)
    assert identify("log", print, [plain], {}).digest == identify("log", print, [dict(plain)], {}).digest


class Tag(BaseModel, frozen=True):
    name: str
    color: str | None = None


class Wrapped(Address):
    @model_serializer(mode="wrap")
    def wrap(self, handler: Any) -> Any:
        return {"data": handler(self)}

    @model_validator(mode="before")
    @classmethod
    def unwrap(cls, data: Any) -> Any:
        return data.get("data", data)


@pytest.mark.parametrize("sent", [set, list])
async def test_a_set_and_a_serializer_keep_the_unset_fields(sent: Any) -> None:
    tags = [Tag(name="c"), Tag(name="a", color=None), Tag(name="b")]

    async def handler(ctx: Context, argument: set[Tag]) -> None:
        await ctx.state.put("tags", sent(tags))
        for read in (argument, await ctx.state.get("tags", type=set[Tag])):
            assert given(sorted(read, key=tags.index)) == given(tags)
        await ctx.state.put("home", Wrapped(city=None))
        assert (await ctx.state.get("home", type=Wrapped)).model_fields_set == {"city"}

    async with serve(handler) as tester:
        await tester.run("task", {"argument": sent(tags)}, user="ann")


@pytest.mark.parametrize("colon", [":", ": ", " :", " : ", "  : "])
def test_a_field_is_set_in_the_json_of_0_1_0_or_of_another_program(colon: str) -> None:
    decode = task_result_decoder("extract", Address)
    assert given([load_with_unset(f'{{"street"{colon}null}}', decode)]) == [{"street": None}]


# Values that would become strings


@pytest.mark.parametrize("method", ["put", "append"])
async def test_a_decimal_in_a_dict_of_the_state_is_refused_in_production(method: str) -> None:
    async def handler(ctx: Context) -> None:
        refuses_losses.set(False)
        await getattr(ctx.state, method)("order", {"total": Decimal("1.50")})

    with pytest.raises(InvalidRequest, match="would come back as a string"):
        await run(serve(handler))


# Time zones

BEFORE_SUMMER = datetime(2026, 3, 28, 9, tzinfo=ZoneInfo("Europe/Oslo"))


class Meeting(BaseModel):
    start: datetime


class PytzZone(tzinfo):
    """Like one of pytz, it has a name and one offset."""

    zone = "Europe/Oslo"

    def utcoffset(self, moment: datetime | None) -> timedelta:
        return timedelta(hours=1)

    def dst(self, moment: datetime | None) -> timedelta:
        return timedelta()

    def tzname(self, moment: datetime | None) -> str:
        return "CET"


@pytest.mark.parametrize("zone", [tz.gettz("Europe/Oslo"), PytzZone()], ids=["dateutil", "pytz"])
@pytest.mark.parametrize("hint", [Any, Meeting])
def test_a_steps_result_keeps_the_zone_of_a_library(zone: tzinfo, hint: Any) -> None:
    _, meeting = ResultType.annotated(hint).store(Meeting(start=BEFORE_SUMMER.replace(tzinfo=zone)), "it", 1_000)
    assert (meeting.start + timedelta(days=1)).isoformat() == "2026-03-29T09:00:00+02:00"


def meeting_app(start: datetime) -> App:
    """Return an app with one task for each way in which a time travels as JSON."""
    app = App()
    meeting = Meeting(start=start)

    @app.task
    async def attend(meeting: Meeting) -> None:
        pass

    @app.task
    async def result() -> Meeting:
        return meeting

    @app.task
    async def state(ctx: Context) -> None:
        await ctx.state.put("meetings", [meeting])

    @app.task
    async def child(ctx: Context) -> None:
        await ctx.call("attend", {"meeting": meeting})

    @app.task
    async def schedule(ctx: Context) -> None:
        await ctx.schedule("daily", attend, {"meeting": meeting}, every_s=86_400)

    return app


@pytest.mark.parametrize("task", ["result", "state", "child", "schedule"])
async def test_a_zone_with_daylight_saving_is_refused_in_development(task: str) -> None:
    async with AppTester(meeting_app(BEFORE_SUMMER)) as tester:
        with pytest.raises(InvalidRequest, match=r"Europe/Oslo keeps only its offset.*astimezone\(UTC\)"):
            await tester.run(task, user="ann")


@pytest.mark.parametrize("zone", [None, UTC, ZoneInfo("UTC"), ZoneInfo("Asia/Tokyo"), timezone(timedelta(hours=1))])
async def test_a_time_whose_offset_says_everything_passes(zone: tzinfo | None) -> None:
    async with AppTester(meeting_app(BEFORE_SUMMER.replace(tzinfo=zone))) as tester:
        for task in ("result", "state", "child", "schedule"):
            await tester.run(task, user="ann")


async def test_a_result_that_is_read_as_text_may_have_any_zone() -> None:
    async def handler() -> dict[str, Any]:
        return {"start": BEFORE_SUMMER}

    assert await run(serve(handler)) == {"start": "2026-03-28T09:00:00+01:00"}


def test_a_client_refuses_a_lost_zone() -> None:
    with pytest.raises(ValueError, match="Europe/Oslo keeps only its offset"):
        arguments_to_json({"start": BEFORE_SUMMER})


async def test_a_lost_zone_is_a_warning_in_a_task_from_before_the_upgrade() -> None:
    """The JSON is what it has always been."""
    refuses_losses.set(False)
    with pytest.warns(RuntimeWarning, match="Europe/Oslo keeps only its offset"):
        text = arguments_to_json({"start": BEFORE_SUMMER})
    assert text == '{"start":"2026-03-28T09:00:00+01:00"}'
    with pytest.warns(RuntimeWarning, match="a time of day in Europe/Oslo would lose its zone"):
        arguments_to_json({"start": BEFORE_SUMMER.timetz()})


# Private attributes and excluded fields


class Account(BaseModel, arbitrary_types_allowed=True):
    name: str
    token: str = Field(default="", exclude=True)
    lock: asyncio.Lock = Field(default_factory=asyncio.Lock, exclude=True)
    _scores: dict[str, Decimal] = PrivateAttr(default_factory=dict)
    _initial: str = ""
    _owner: Any = None

    @model_validator(mode="after")
    def derive(self) -> Self:
        self._initial = self.name[0]
        return self


class Scored(BaseModel):
    _score: float = 0.0


def scored() -> Scored:
    model = Scored()
    model._score = 0.5
    return model


@pytest.mark.parametrize("is_annotated", [False, True])
def test_a_steps_result_keeps_the_data_in_its_private_attributes(is_annotated: bool) -> None:
    account = Account(name="Ann")
    account._scores["tea"] = Decimal("0.5")
    _, restored = ResultType.annotated(Account if is_annotated else Any).store(account, "it", 1_000)
    assert (restored._scores, restored._initial, restored._owner) == ({"tea": Decimal("0.5")}, "A", None)
    assert ResultType.annotated(Scored if is_annotated else Any).store(scored(), "it", 1_000)[1] == scored()


@dataclass
class Totals:
    count: int = 0


class Report(BaseModel):
    name: str = "sales"
    _source: Any = None
    _rows: list[Totals] = PrivateAttr(default_factory=list)
    _totals: Totals = PrivateAttr(default_factory=Totals)
    _lock: asyncio.Lock = PrivateAttr(default_factory=asyncio.Lock)
    _pattern: Any = None

    def model_post_init(self, context: Any) -> None:
        self._pattern = re.compile(self.name)


class OpenReport(Report, extra="allow"):
    pass


@pytest.mark.parametrize("kind", [Report, OpenReport])
@pytest.mark.parametrize("is_annotated", [False, True])
@pytest.mark.parametrize(
    ("name", "value"),
    [("_source", Totals(3)), ("_source", object()), ("_rows", [Totals(3)]), ("_totals", Totals(3))],
)
def test_a_private_object_of_a_steps_result_is_missing_instead_of_reset(kind, is_annotated, name, value) -> None:
    """The attributes that the class builds anew stay readable."""
    report = kind()
    setattr(report, name, value)
    restored = report
    for _ in ("a step returns it", "the next step passes it on"):
        _, restored = ResultType.annotated(kind if is_annotated else Any).store(restored, "it", 1_000)
        with pytest.raises(AttributeError, match=f"{name} held an object"):
            getattr(restored, name)
    assert isinstance(restored._lock, asyncio.Lock)
    assert restored._pattern.pattern == "sales"
    setattr(restored, name, value)
    assert getattr(restored, name) is value


class Measured(BaseModel):
    _samples: Any = PrivateAttr(default_factory=lambda: numpy.zeros(2))


def test_a_private_array_is_not_taken_for_its_default() -> None:
    measured = Measured()
    measured._samples[0] = 1
    _, restored = ResultType.annotated(Measured).store(measured, "it", 1_000)
    assert not hasattr(restored, "_samples")


def test_a_model_with_extra_fields_keeps_its_private_data() -> None:
    report = OpenReport(region="north")
    report._source = "ledger"
    _, restored = ResultType.annotated(OpenReport).store(report, "it", 1_000)
    assert (restored.region, restored._source, restored._totals) == ("north", "ledger", Totals())


def test_an_argument_may_leave_out_a_private_client_but_not_private_data() -> None:
    report = Report()
    report._source = object()
    assert json.loads(arguments_to_json({"report": report}))["report"] == {"name": "sales"}
    report._totals.count = 3
    with pytest.raises(ValueError, match=r"Report\._totals is private"):
        arguments_to_json({"report": report})


@pytest.mark.parametrize("hint", [Any, Account])
async def test_an_excluded_field_of_a_steps_result_is_missing_instead_of_reset(hint: Any) -> None:
    """It may be a secret, so it is not stored. The rest of the model is usable."""

    async def handler(ctx: Context) -> Any:
        account = await ctx.step(Step("load", inputs=[]), returning(Account(name="Ann", token="secret"), hint))
        with pytest.raises(AttributeError, match="token"):
            assert account.token
        assert isinstance(account.lock, asyncio.Lock)
        await ctx.step("show", repr, [account])
        return account

    assert await run(serve(handler)) == {"name": "Ann"}
    assert "secret" not in ResultType.annotated(hint).store(Account(name="Ann", token="secret"), "it", 1_000)[0]
    assert ResultType.annotated(hint).store(Account(name="Ann"), "it", 1_000)[1].token == ""


@pytest.mark.parametrize(
    ("value", "problem"),
    [(Account(name="Ann", token="secret"), "Account.token is excluded"), ([scored()], "Scored._score is private")],
)
async def test_an_argument_does_not_lose_a_hidden_value_silently(value: Any, problem: str) -> None:
    async def handler(ctx: Context) -> None:
        await ctx.submit("draw", {"n": value})

    with pytest.raises(InvalidRequest, match=problem):
        await run(serve(handler))
    with pytest.raises(ValueError, match=problem):
        arguments_to_json({"value": value})
    with pytest.warns(RuntimeWarning, match=problem):
        await run(from_before_upgrade(serve(handler)))


async def test_hidden_values_pass_if_the_task_gets_the_same_ones() -> None:
    """A result may leave out any, because that is what `exclude` is for."""

    async def handler(ctx: Context) -> Account:
        await ctx.submit("draw", {"n": [Account(name="Ann"), Scored()]})
        return Account(name="Ann", token="secret")

    assert await run(serve(handler)) == {"name": "Ann"}
