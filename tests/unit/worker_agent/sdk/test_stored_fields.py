"""A stored field is erased only on request, however the class that reads it has changed."""

import asyncio
import dataclasses
import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated, Any, NamedTuple, TypedDict

import pytest
from pydantic import AliasChoices, BaseModel, Field, computed_field, field_validator, model_validator

from coordinator.client import InvalidRequest
from tests.unit.worker_agent.sdk.test_replay import crash_once, from_before_upgrade, retried, run, serve
from tests.unit.worker_agent.sdk.test_step_values import returning
from worker_agent import App, Context, Step
from worker_agent.errors import NonDeterministic
from worker_agent.runtime.values.payloads import ANY_TYPE
from worker_agent.testing import AppTester

MOBILE = Field(validation_alias=AliasChoices("mobile", "phone"))


async def rewrite(stored: Any, hint: Any, change: Callable[[Any], Any] = lambda value: value) -> Any:
    """Read a stored value with a type, put what `change` makes of it, and return what is stored then."""

    async def handler(ctx: Context) -> None:
        await ctx.state.put("key", change(await ctx.state.get("key", type=hint)))

    async with serve(handler) as tester:
        tester.state["ann"]["key"] = stored
        try:
            await tester.run("task", user="ann")
        except NonDeterministic:
            assert tester.state["ann"]["key"] == stored
            raise
        return tester.state["ann"]["key"]


# Renames


class Profile(BaseModel):
    mobile: str | None = None
    visits: int = 0


class Strict(BaseModel):
    mobile: str
    visits: int


@dataclass(slots=True)
class Card:
    mobile: str | None = None
    visits: int = 0


class Form(TypedDict):
    mobile: str
    visits: int


class Family(BaseModel):
    members: dict[str, list[Profile]]


OLD = {"phone": "555", "visits": 1}


@pytest.mark.parametrize(
    ("hint", "stored"),
    [
        *((each, OLD) for each in (Profile, Strict, Card, Form, Profile | None)),
        (list[Strict], [OLD]),
        (tuple[int, Card], [1, OLD]),
        (dict[int, Profile], {"1": OLD}),
        (Family, {"members": {"a": [OLD]}}),
    ],
)
async def test_a_rename_pauses_and_names_both_fields(hint: Any, stored: Any) -> None:
    advice = r'AliasChoices\("mobile", "phone"\).*__removed_fields__ = \("phone",\)'
    with pytest.raises(NonDeterministic, match=f"'phone', but the code has 'mobile' instead.*{advice}"):
        await rewrite(stored, hint)


async def test_a_pause_quotes_no_key_that_may_be_a_users_data() -> None:
    with pytest.raises(NonDeterministic) as raised:
        await rewrite({"ann@example.com": 1}, Profile)
    assert "example.com" not in str(raised.value)


async def test_a_handler_may_still_try_one_type_after_another() -> None:
    class Before(BaseModel):
        phone: str
        visits: int

    async def handler(ctx: Context) -> Any:
        await ctx.state.put("key", OLD)
        try:
            return await ctx.state.get("key", type=Strict)
        except InvalidRequest:
            return await ctx.state.get("key", type=Before)

    assert await run(serve(handler)) == OLD


class Aliased(BaseModel):
    mobile: Annotated[str | None, MOBILE] = None
    visits: int = 0


@dataclass
class AliasedCard:
    mobile: Annotated[str | None, MOBILE] = None
    visits: int = 0


class Migrated(Profile):
    @model_validator(mode="before")
    @classmethod
    def migrate(cls, data: Any) -> Any:
        return data | {"mobile": data["phone"]} if "phone" in data else data


@dataclass
class MigratedCard:
    mobile: str | None = None
    visits: int = 0

    @model_validator(mode="before")
    @classmethod
    def migrate(cls, data: Any) -> Any:
        return {key.replace("phone", "mobile"): value for key, value in data.items()}


@pytest.mark.parametrize("hint", [Aliased, AliasedCard, Migrated, MigratedCard])
async def test_an_alias_or_a_validator_moves_the_value(hint: Any) -> None:
    assert await rewrite(OLD, hint) == {"mobile": "555", "visits": 1}


class Removed(Profile):
    __removed_fields__ = ("phone",)


@dataclass
class RemovedCard(Card):
    __removed_fields__ = ("phone",)


class Ignoring(Profile, extra="ignore"):
    pass


@pytest.mark.parametrize("hint", [Removed, RemovedCard, Ignoring])
async def test_a_field_is_erased_on_request(hint: Any) -> None:
    """Only `extra="ignore"` erases the others too."""
    assert await rewrite(OLD, hint) == {"mobile": None, "visits": 1}
    kept = {} if hint is Ignoring else {"other": 1}
    assert await rewrite(OLD | {"mobile": "1", "other": 1}, hint) == {"mobile": "1", "visits": 1} | kept


async def test_a_task_from_before_the_upgrade_goes_on_and_loses_nothing() -> None:
    async def handler(ctx: Context) -> None:
        await ctx.state.put("key", await ctx.state.get("key", type=Profile))

    async with from_before_upgrade(serve(handler)) as tester:
        tester.state["ann"]["key"] = OLD
        await tester.run("task", user="ann")
        assert tester.state["ann"]["key"] == OLD | {"mobile": None}


class Pair(NamedTuple):
    mobile: str = ""
    visits: int = 0


@pytest.mark.parametrize("kind", [Profile, Card, Pair])
def test_a_steps_result_without_an_annotation_names_a_rename(kind: Any) -> None:
    text, _ = ANY_TYPE.store(kind(mobile="555", visits=1), "it", 1_000)
    with pytest.raises(ValueError, match="'phone', but the code has 'mobile' instead"):
        ANY_TYPE.decode(text.replace("mobile", "phone"))


@pytest.mark.parametrize(("kind", "mobile"), [(Aliased, "555"), (AliasedCard, "555"), (Removed, None)])
def test_the_remedies_work_for_a_steps_result(kind: Any, mobile: str | None) -> None:
    text, _ = ANY_TYPE.store(kind(mobile="555", visits=1), "it", 1_000)
    assert ANY_TYPE.decode(text.replace("mobile", "phone")) == kind(mobile=mobile, visits=1)


async def test_a_replay_names_the_renamed_field_of_a_steps_result() -> None:
    class Before(BaseModel):
        phone: str

    async def handler(ctx: Context) -> None:
        hint = Before if ctx.attempt == 1 else Profile
        await ctx.step(Step("load", inputs=[]), returning(Before(phone="555"), hint))
        crash_once(ctx)

    with pytest.raises(NonDeterministic, match=r"'phone', but the code has 'mobile'.*AliasChoices"):
        await retried(serve(handler, replay=False))


# Fields that a class lacks, as after a rollback


class Item(BaseModel, frozen=True):
    sku: str
    count: int = 1


@dataclass(frozen=True, slots=True)
class Line:
    sku: str
    count: int = 1


def item(sku: str, count: int = 1) -> dict[str, Any]:
    return {"sku": sku, "count": count, "note": f"about {sku}"}


def changed(each: Any, **fields: Any) -> Any:
    return each.model_copy(update=fields) if isinstance(each, Item) else dataclasses.replace(each, **fields)


async def test_an_added_field_gets_its_default() -> None:
    assert await rewrite({"visits": 1}, Profile) == {"mobile": None, "visits": 1}


@pytest.mark.parametrize(
    "change",
    [
        lambda each: changed(each, count=2),
        lambda each: {"sku": each.sku, "count": 2},
    ],
)
@pytest.mark.parametrize("kind", [Item, Line])
async def test_a_leftover_field_is_kept(kind: Any, change: Any) -> None:
    assert await rewrite(item("a"), kind, change) == item("a", 2)
    stored = {"x": item("a"), "y": item("b")}
    assert await rewrite(stored, dict[str, kind], lambda items: {"x": change(items["x"])}) == {"x": item("a", 2)}


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.parametrize("kind", [Item, Line])
async def test_each_item_of_a_list_keeps_its_own_fields(kind: Any, seed: int) -> None:
    """Items are edited in place, and then removed, added and shuffled."""

    def change(items: list[Any]) -> list[Any]:
        rng = random.Random(seed)
        if seed % 2 and kind is Line:  # A dataclass's copy is found only at its place.
            return [changed(each, count=5) if rng.random() < 0.5 else each for each in items]
        kept = rng.sample(items, 4)
        edited = [changed(each, count=5) if kind is Item else changed(each) for each in kept[:2]]
        return rng.sample([*edited, *kept[2:], kind(sku="new")], 5)

    result = await rewrite([item(sku) for sku in "abcdef"], list[kind], change)
    assert len(result) >= 5
    for each in result:
        assert each.get("note") == (None if each["sku"] == "new" else f"about {each['sku']}")


@pytest.mark.parametrize("kind", [Item, Line])
async def test_the_whole_value_may_be_rebuilt(kind: Any) -> None:
    assert await rewrite(item("a"), kind, lambda _: kind(sku="a", count=2)) == item("a", 2)


@pytest.mark.parametrize("kind", [Item, Line])
async def test_another_item_with_the_same_count_inherits_nothing(kind: Any) -> None:
    with pytest.raises(NonDeterministic, match="may have rebuilt"):
        await rewrite([item("pen")], list[kind], lambda _: [kind(sku="television", count=1)])


async def test_another_item_at_the_same_index_gets_nothing() -> None:
    assert await rewrite([item("a")], list[Line], lambda _: [Line("b", 2)]) == [{"sku": "b", "count": 2}]


async def test_an_item_that_is_rebuilt_and_moved_pauses_instead_of_losing_a_field() -> None:
    with pytest.raises(NonDeterministic, match=r"rebuilt a stored Line"):
        await rewrite([item("a"), item("b")], list[Line], lambda items: [changed(items[1], count=2)])


async def test_the_members_of_a_set_keep_their_fields() -> None:
    stored = [item(sku) for sku in "abcdef"]
    assert await rewrite(stored, set[Item]) == stored


async def test_a_validator_that_sorts_a_list_mixes_nothing_up() -> None:
    class Cart(BaseModel):
        items: list[Item]

        @field_validator("items")
        @classmethod
        def arrange(cls, items: list[Item]) -> list[Item]:
            return sorted((each for each in items if each.count), key=lambda each: each.sku)

    assert await rewrite({"items": [item("c"), item("b", 0), item("a")]}, Cart) == {"items": [item("a"), item("c")]}


async def test_an_unrelated_validator_erases_nothing() -> None:
    assert await rewrite({"mobile": "1", "visits": 1, "x": 1}, Migrated) == {"mobile": "1", "visits": 1, "x": 1}


async def test_computed_and_excluded_fields_are_no_rename() -> None:
    class Total(BaseModel):
        cents: int
        added: str = ""
        token: str = Field(default="", exclude=True)

        @computed_field  # type: ignore[prop-decorator]
        @property
        def euros(self) -> float:
            return self.cents / 100

    assert await rewrite({"cents": 50, "euros": 9}, Total) == {"cents": 50, "added": "", "euros": 0.5}
    stored = {"cents": 50, "added": "", "euros": 0.5, "other": 1}
    assert await rewrite(stored, Total) == stored


@pytest.mark.parametrize("way", ["transaction", "step", "wait"])
async def test_a_leftover_field_survives_a_replay(way: str) -> None:
    """The replay skips a step that has read the value."""

    async def load(ctx: Context) -> Item:
        value: Item = await ctx.state.get("key", type=Item)
        return value

    async def update(ctx: Context) -> None:
        await ctx.state.put("key", changed(await load(ctx), count=2))

    async def handler(ctx: Context) -> None:
        if way == "transaction":
            await ctx.transaction(Step("update", inputs=[]), update, ctx)
            return
        value = await (ctx.step("load", load, ctx) if way == "step" else load(ctx))
        await ctx.sleep(86_400)
        await ctx.state.put("key", changed(value, count=2))

    async with serve(handler) as tester:
        tester.state["ann"]["key"] = item("a")
        await tester.run("task", user="ann")
        assert tester.state["ann"]["key"] == item("a", 2)


@pytest.mark.parametrize("way", ["unread", "deleted", "plain"])
async def test_a_handler_can_replace_a_value_as_a_whole(way: str) -> None:
    async def handler(ctx: Context) -> None:
        if way != "unread":
            await ctx.state.get("key", type=Item)
        if way == "deleted":
            await ctx.state.delete("key")
        if way == "plain":
            plain = await ctx.state.get("key")
            del plain["note"]
            await ctx.state.put("key", plain)
        else:
            await ctx.state.put("key", Item(sku="a"))

    async with serve(handler) as tester:
        tester.state["ann"]["key"] = item("a")
        await tester.run("task", user="ann")
        assert tester.state["ann"]["key"] == {"sku": "a", "count": 1}


async def test_a_leftover_field_stays_unset() -> None:
    class Newer(Item, frozen=True):
        note: str | None = None

    app = App()

    @app.task
    async def versions(ctx: Context) -> Any:
        await ctx.state.put("key", [Newer(sku="a"), Newer(sku="b", note=None)])
        await ctx.state.put("key", (await ctx.state.get("key", type=list[Item]))[::-1])
        return [each.model_dump(exclude_unset=True) for each in await ctx.state.get("key", type=list[Newer])]

    async with AppTester(app) as tester:
        assert await tester.run(versions, user="ann") == [{"sku": "b", "note": None}, {"sku": "a"}]


class Email(BaseModel):
    address: str
    kind: str = "home"


class Notes(TypedDict):
    text: str


class Contact(BaseModel):
    email: Email
    notes: Notes


CONTACT = {"email": {"address": "old", "kind": "work", "is_verified": True}, "notes": {"text": "hi", "by": "bob"}}


async def test_a_new_object_does_not_inherit_the_fields_of_the_one_that_it_replaces() -> None:
    """A `TypedDict` in a model keeps its undeclared keys too."""
    stored = await rewrite(CONTACT, Contact, lambda each: each.model_copy(update={"email": Email(address="new")}))
    assert stored == CONTACT | {"email": {"address": "new", "kind": "home"}}


async def test_a_new_object_that_may_stand_for_the_old_one_pauses_the_task() -> None:
    with pytest.raises(NonDeterministic, match="may have rebuilt a stored Email"):
        await rewrite(
            CONTACT, Contact, lambda each: each.model_copy(update={"email": Email(address="new", kind="work")})
        )


async def test_a_look_without_a_type_does_not_erase_a_field() -> None:
    async def handler(ctx: Context) -> None:
        contact = await ctx.state.get("key", type=Contact)
        if await ctx.state.get("key"):
            await ctx.state.put("key", contact.model_dump())

    async with serve(handler) as tester:
        tester.state["ann"]["key"] = CONTACT
        await tester.run("task", user="ann")
        assert tester.state["ann"]["key"] == CONTACT


async def test_a_rename_in_a_task_group_pauses_the_task() -> None:
    async def handler(ctx: Context) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(ctx.state.get("key", type=Strict))

    async with serve(handler) as tester:
        tester.state["ann"]["key"] = OLD
        with pytest.raises(NonDeterministic, match="has the field 'phone'"):
            await tester.run("task", user="ann")
