"""What JSON cannot say about a value is kept, or else reported: unset fields, time zones and hidden attributes."""

import json
from typing import Any, Literal

import pytest
from pydantic import BaseModel, Field

from coordinator.client import InvalidArguments
from coordinator.features.tasks import payloads
from tests.unit.worker_agent.sdk.test_replay import crash_once, retried, serve
from tests.unit.worker_agent.sdk.test_step_values import returning
from worker_agent import App, Context, Step
from worker_agent.runtime.values.payloads import ResultType
from worker_agent.testing import AppTester


class Address(BaseModel):
    city: str | None = None
    street: str | None = None


class Patch(BaseModel):
    kind: Literal["patch"] = "patch"
    name: str | None = None
    email: str | None = Field(None, alias="eMail")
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
        await ctx.schedule("later", task, {"patches": PATCHES}, every_s=3_600)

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


async def test_a_parent_that_waits_across_the_upgrade_still_replays(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its children and schedules were recorded without a list of unset fields."""
    app = App()
    seen = []

    @app.task
    async def update(patch: Patch) -> None:
        seen.append(patch)

    @app.task
    async def parent(ctx: Context) -> None:
        await ctx.call(update, {"patch": Patch()})
        await ctx.submit(update, {"patch": Patch()}, delay_s=60)
        await ctx.schedule("later", update, {"patch": Patch()}, every_s=86_400)
        await ctx.wait_for("go")

    async with AppTester(app) as tester:
        with monkeypatch.context() as older:
            older.setattr(payloads, "find_unset", lambda _: {})
            task_id = await tester.start(parent, user="ann")
        await tester.signal(task_id, "go")
        await tester.result(task_id)
        await tester.advance(120)
    assert len(seen) == 2


@pytest.mark.parametrize("hint", [Any, list[Patch | Removal]])
async def test_a_steps_result_keeps_its_unset_fields(hint: Any) -> None:
    seen = []

    async def handler(ctx: Context) -> None:
        seen.append(given(await ctx.step(Step("extract", inputs=[]), returning(PATCHES, hint))))
        crash_once(ctx)

    await retried(serve(handler, replay=False))
    assert seen == [GIVEN] * 2


def test_a_result_with_unset_fields_survives_the_renaming_of_its_class() -> None:
    class Place(Address):
        pass

    text, _ = ResultType.annotated(Address).store(Address(city="Oslo"), "it", 1_000)
    assert json.loads(text) == {"$models": ["annotated", {"street": True}], "value": {"city": "Oslo", "street": None}}
    assert ResultType.annotated(Place).decode(text) == Place(city="Oslo")
