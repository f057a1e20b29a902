"""What a workspace keeps, in `AppTester` and on real files. The tester also replays each task that has steps."""

import asyncio
import json
import mmap
import os
import random
import shutil
import stat
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from inspect import isawaitable
from pathlib import Path
from typing import Any

import pytest

from coordinator.common.config.sdk import WorkspaceSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import CorruptData, InvalidRequest
from coordinator.features.blobs.reference import WORKSPACE_KEY
from worker_agent import App, BlockingContext, Context, Step, WorkspaceTooLarge
from worker_agent.errors import StaleRead
from worker_agent.runtime.workspace import manifest
from worker_agent.runtime.workspace.beneath import FileInfo
from worker_agent.runtime.workspace.copies import FILE_COST_BYTES, Copies
from worker_agent.testing import AppTester

SETTINGS = WorkspaceSettings(bytes_max=8 << 20, files_max=3000)


def describe(root: Path) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for directory, directories, files in os.walk(root):
        for path in (Path(directory, name) for name in directories + files):
            status = path.lstat()
            found[str(path.relative_to(root))] = (
                os.readlink(path)
                if path.is_symlink()
                else (stat.S_IMODE(status.st_mode), *(() if path.is_dir() else (path.read_bytes(), status.st_mtime_ns)))
            )
    return found


def add_line(path: Path, line: str) -> str:
    with path.open("a") as file:
        file.write(line + "\n")
    return str(path)


class World:
    """Runs any function as a task."""

    def __init__(self, settings: WorkspaceSettings = SETTINGS) -> None:
        self.app, self._bodies = App(), list[Callable[[Context], Awaitable[Any]]]()

        @self.app.task
        async def turn(ctx: Context, index: int) -> Any:
            return await self._bodies[index](ctx)

        @self.app.task
        def plain(ctx: BlockingContext, line: str) -> str:
            with ctx.workspace_path() as path, ctx.workspace_path() as again:
                ctx.step("add", add_line, again / "log", line)
                if line == "fail":
                    raise RuntimeError(line)
                return (path / "log").read_text()

        self.tester = AppTester(self.app, replace(ClusterConfig(), workspace=settings))
        self.directory = self.tester._runner._resources.get(Copies).directory

    async def run(self, body: Callable[[Context], Awaitable[Any]], user: str = "ann", task_id: str = "") -> Any:
        if body not in self._bodies:
            self._bodies.append(body)
        return await self.tester.run("turn", {"index": self._bodies.index(body)}, user=user, task_id=task_id)

    async def inside(self, function: Callable[[Path], Any], user: str = "ann") -> Any:
        results = []

        async def body(ctx: Context) -> None:
            async with ctx.workspace_path() as path:
                results.append(await result if isawaitable(result := function(path)) else result)

        await self.run(body, user)
        return results[-1]

    async def files(self, user: str = "ann") -> dict[str, Any]:
        """Return the user's files, which must be the same from the local copy and without it."""
        warm = await self.inside(describe, user)
        await self.tester._runner.forget(user)
        assert await self.inside(describe, user) == warm
        return dict(warm)

    async def texts(self) -> dict[str, str]:
        return {name: each[1].decode() for name, each in (await self.files()).items() if len(each) == 3}

    @property
    def stored_bytes(self) -> int:
        return sum(map(len, self.tester._cluster.blobs._parts.values()))

    def on_disk(self) -> list[str]:
        return sorted(name for *_, names in os.walk(self.directory) for name in names)


@pytest.fixture
async def world() -> AsyncIterator[World]:
    async with (created := World()).tester:
        yield created


async def test_files_keep_their_names_modes_and_times_for_their_user_only(world: World) -> None:
    def fill(path: Path) -> dict[str, Any]:
        (path / "empty" / "deeper").mkdir(0o750, parents=True)
        for name in ("a\nb", " ", "..x", "é", os.fsdecode(b"\xff\xfe"), "back\\slash", "x" * 255, 'q"'):
            (path / name).write_bytes(os.fsencode(name))
        for size in (0, 65_535, 65_536, 65_537, 1_000_000):
            (path / str(size)).write_bytes(os.urandom(size))
        (path / "0").chmod(0o755)
        (path / "65536").chmod(0o444)
        os.utime(path / "65537", ns=(5, 1_234_567_891))
        (path / "empty" / "up").symlink_to("../0")
        (path / "dangling").symlink_to("nothing")
        return describe(path)

    assert await world.inside(fill) == await world.files()
    assert await world.files("bob") == {}
    with pytest.raises(InvalidRequest, match="needs a user"):
        await world.inside(describe, "")


async def test_random_changes_commit_or_vanish_with_their_task(world: World) -> None:
    rng, expected = random.Random(1), dict[str, Any]()

    def change(path: Path) -> dict[str, Any]:
        assert describe(path) == expected
        for _ in range(6):
            target = path.joinpath(*rng.choices("abc", k=rng.randint(1, 3)))
            with suppress(OSError):
                match rng.randrange(8):
                    case 0:
                        shutil.rmtree(target) if target.is_dir() and not target.is_symlink() else target.unlink()
                    case 1:
                        target.mkdir(parents=True)
                    case 2:
                        target.symlink_to(rng.choice("abc"))
                    case 3:
                        target.rename(path / rng.choice("abc"))
                    case 4:
                        os.truncate(target, rng.randrange(200_000))
                    case 5:
                        target.chmod(rng.choice([0o700, 0o755]))
                    case _:
                        with target.open(rng.choice(["ab", "wb"])) as file:
                            file.write(rng.randbytes(rng.randrange(100_000)))
        if rng.random() < 0.3:
            raise RuntimeError
        return describe(path)

    for number in range(80):
        with suppress(RuntimeError):
            expected = await world.inside(change)
        if number % 10 == 0:
            assert await world.files() == expected


async def test_edits_that_keep_the_size_and_time_are_stored(world: World) -> None:
    def edit(path: Path, text: str) -> None:
        (path / "file").write_text(text)
        os.utime(path / "file", ns=(1, 1))

    for text in "abc":
        await world.inside(lambda path, text=text: edit(path, text))  # type: ignore[misc]
    assert await world.texts() == {"file": "c"}

    async def mapped(ctx: Context) -> None:
        async with ctx.workspace_path() as path:
            with (path / "file").open("r+b") as file, mmap.mmap(file.fileno(), 1) as memory:
                memory[:] = b"d"
                await ctx.step("snapshot", int)
                memory[:] = b"e"

    await world.run(mapped)
    assert await world.texts() == {"file": "e"}


async def test_a_turn_stores_only_what_it_changes_and_garbage_is_dropped(world: World) -> None:
    def fill(path: Path) -> None:
        for number in range(2000):
            (path / f"small{number}").write_bytes(os.urandom(100))
        (path / "large").write_bytes(os.urandom(4 << 20))

    def edit(path: Path) -> None:
        with (path / "large").open("r+b") as file:
            os.pwrite(file.fileno(), b"new", 1_000_000)

    async def cost(function: Callable[[Path], Any]) -> int:
        before = world.stored_bytes
        await world.inside(function)
        return world.stored_bytes - before

    def packs() -> list[int]:
        root = world.tester._cluster.blobs.load(world.tester._cluster.shard.rows["ann"][WORKSPACE_KEY].value.decode())
        return [each.size_bytes for each in manifest.decode_root(root.encode())[0].values()]

    await world.inside(fill)
    assert await cost(describe) == 0
    assert await cost(edit) < 100_000
    assert await cost(lambda path: (path / "large").rename(path / "moved")) < 30_000
    for number in range(40):
        assert await cost(lambda path, number=number: add_line(path / f"new{number}", str(number))) < 150_000  # type: ignore[misc]
    assert len(packs()) <= manifest.SMALL_PACKS_MAX + 2
    await world.inside(lambda path: (path / "moved").unlink())
    assert sum(packs()) < 1_500_000
    assert len(await world.files()) == 2040


async def test_links_that_lead_outside_are_stored_but_missing_from_a_real_path(world: World, tmp_path: Path) -> None:
    (secret := tmp_path / "secret").write_text("secret")
    outside = {"out": secret, "up": "..", "trick": "self/..", "in": tmp_path, "gone/link": "/etc"}

    def plant(path: Path) -> None:
        (path / "gone").mkdir()
        (path / "file").write_text("mine")
        os.link(path / "file", path / "twin")
        os.mkfifo(path / "pipe")
        for name, target in (outside | {"self": ".", "absolute": path / "file"}).items():
            (path / name).symlink_to(str(target))

    await world.inside(plant)
    files = await world.files()
    assert set(files) == {"file", "twin", "self", "absolute", "gone"}
    assert files["absolute"] == "file"

    def redirect(path: Path) -> None:
        (path / "file").unlink()
        (path / "file").symlink_to(secret)
        (path / "twin").unlink()
        os.link(secret, path / "twin")
        raise RuntimeError

    with pytest.raises(RuntimeError):
        await world.inside(redirect)
    assert await world.files() == files
    await world.inside(lambda path: (path / "gone").rmdir())
    await world.inside(lambda path: (path / "out").write_text("replaced"))
    assert secret.read_text() == "secret"

    async def links(ctx: Context) -> list[str]:
        async with ctx.workspace() as workspace:
            return [each.name for each in await workspace.list() if each.kind == "link"]

    assert await world.run(links) == ["absolute", "in", "self", "trick", "up"]


async def test_file_methods_follow_links_only_within_the_workspace(world: World, tmp_path: Path) -> None:
    (tmp_path / "secret").write_text("secret")
    links = {"a/top": "/workspace", "a/up": "..", "out": tmp_path, "over": "..", "loop": "loop", "new": "a/made"}

    def plant(path: Path) -> None:
        (path / "a").mkdir()
        for name, target in links.items():
            (path / name).symlink_to(str(target))

    async def use(ctx: Context) -> None:
        async with ctx.workspace() as workspace:
            await workspace.write("a/b/c", "é")
            await workspace.write(Path("/workspace/a/top/a/up/a/b/../b/c"), b"!", append=True)
            await workspace.write("new", "")
            assert await workspace.read("./a//b/c") == "é!".encode()
            assert await workspace.list("a/top/a/b") == [FileInfo("c", "file", 3)]
            assert [each.name for each in await workspace.list("a")] == ["b", "made", "top", "up"]
            for path in ("out/secret", "over/x", "../x", "a/up/..", str(tmp_path / "secret"), "/", "/workspace2/x"):
                for call in (workspace.read(path), workspace.write(path, ""), workspace.list(path)):
                    with pytest.raises(PermissionError, match="leads outside"):
                        await call
            os.mkfifo(Path(workspace._programs.path, "pipe"))
            errors = {
                "loop": "levels",
                "a": "Is a directory",
                "pipe": "regular",
                "no/x": "'no/x'",
                "a/b/c": "bytes_max",
            }
            for path, error in errors.items():
                with pytest.raises(OSError, match=error):
                    await workspace.read(path, bytes_max=2)
            for path in ("out", "a/b/c", "a/b/"):
                await workspace.delete(path)
            with pytest.raises(InvalidRequest, match="cannot be nested"):
                await ctx.workspace_path().__aenter__()

    await world.inside(plant)
    await world.run(use)
    assert await world.texts() == {"a/made": ""}
    assert (tmp_path / "secret").read_text() == "secret"


@pytest.mark.parametrize(
    "lines",
    [
        [["../x", "directory", 0, 0, 0, ""]],
        [["/x", "directory", 0, 0, 0, ""]],
        [["a", "link", 0, 0, 0, "/etc"], ["a/b", "file", 0, 0, 0, ""]],
        [["a", "link", 0, 0, 0, "."], ["a/b", "link", 0, 0, 0, ".."]],
        [["a", "file", 0o4755, 0, 0, ""]],
        [["a", "file", 0o644, 0, 1 << 60, ""]],
    ],
)
def test_a_forged_manifest_is_refused(lines: list[Any]) -> None:
    with pytest.raises(CorruptData):
        manifest.decode_pages([json.dumps(lines).encode()], {})


def sparse(path: Path) -> None:
    (path / "huge").touch()
    os.truncate(path / "huge", 1 << 40)


def numerous(path: Path) -> None:
    for number in range(SETTINGS.files_max + 1):
        (path / str(number)).touch()


def deep(path: Path) -> None:
    directory = os.open(path, os.O_RDONLY)
    for _ in range(3000):
        os.mkdir("deep", dir_fd=directory)
        directory, _ = os.open("deep", os.O_RDONLY, dir_fd=directory), os.close(directory)  # type: ignore[func-returns-value]
    os.close(os.open("bottom", os.O_CREAT, dir_fd=directory))
    os.close(directory)


@pytest.mark.parametrize("grow", [sparse, numerous, deep])
async def test_too_large_a_workspace_keeps_the_last_version(world: World, grow: Callable[[Path], None]) -> None:
    await world.inside(lambda path: add_line(path / "log", "kept"))
    with pytest.raises(WorkspaceTooLarge, match="its last version is kept"):
        await world.inside(grow)
    assert await world.texts() == {"log": "kept\n"}
    await world.tester._runner.forget("ann")
    assert world.on_disk() == []
    assert not os.listdir(world.directory)


async def test_broken_modes_are_repaired(world: World) -> None:
    def lock_everything(path: Path) -> None:
        (path / "directory").mkdir()
        add_line(file := path / "directory" / "file", "kept")
        for each in (file, *file.parents[:2]):
            each.chmod(0)

    await world.inside(lock_everything)
    await world.inside(lambda path: add_line(path / "other", "x"), "bob")
    files = await world.files()
    assert (files["directory"], files["directory/file"][:2]) == ((0o700,), (0o400, b"kept\n"))
    await world.inside(shutil.rmtree)
    assert await world.files() == {}


async def test_copies_are_reused_within_a_budget() -> None:
    world = World(replace(SETTINGS, cache_bytes_max=2 * FILE_COST_BYTES + 100))
    async with world.tester:
        for user in ("ann", "bob", "cat"):
            await world.inside(lambda path, user=user: add_line(path / user, "x"), user)  # type: ignore[misc]
        await world.tester._runner.forget("ann")  # This only waits for the eviction.
        assert world.on_disk() == ["bob", "cat"]
        world.tester._cluster.blobs._parts.clear()
        assert await world.inside(os.listdir, "bob") == ["bob"]
        await world.tester._runner.forget("bob")
        assert world.on_disk() == ["cat"]
    assert world.on_disk() == []


async def test_copies_stay_within_the_share_of_their_process() -> None:
    """The share falls when another process begins to keep copies."""
    world = World(replace(SETTINGS, cache_bytes_max=2 * FILE_COST_BYTES + 100))
    async with world.tester:
        for user in ("ann", "bob"):
            await world.inside(lambda path, user=user: add_line(path / user, "x"), user)  # type: ignore[misc]
        assert await world.tester._runner.trim_copies(0.5)
        await world.tester._runner.forget("ann")  # This only waits for the eviction.
        assert world.on_disk() == ["bob"]


@pytest.mark.parametrize("is_exposed", [False, True])
async def test_a_copy_that_vanishes_in_use_is_not_stored_as_a_deletion(world: World, is_exposed: bool) -> None:
    await world.inside(lambda path: add_line(path / "notes", "kept"))

    async def body(ctx: Context) -> None:
        async with ctx.workspace_path() if is_exposed else ctx.workspace():
            shutil.rmtree(world.directory)

    with pytest.raises(OSError, match="was deleted while it was in use"):
        await world.run(body)
    assert await world.texts() == {"notes": "kept\n"}


async def test_a_copy_that_vanishes_between_tasks_is_restored(world: World) -> None:
    await world.inside(lambda path: add_line(path / "notes", "kept"))
    shutil.rmtree(world.directory)
    assert await world.texts() == {"notes": "kept\n"}


async def test_a_plain_handler_commits_or_discards_its_changes(world: World) -> None:
    assert await world.tester.run("plain", {"line": "one"}, user="ann") == "one\n"
    with pytest.raises(RuntimeError):
        await world.tester.run("plain", {"line": "fail"}, user="ann")
    assert await world.tester.run("plain", {"line": "two"}, user="ann") == "one\ntwo\n"


async def test_a_retry_restores_the_files_of_finished_failed_and_cancelled_steps(world: World) -> None:
    calls = []

    async def work(path: Path, line: str) -> str:
        calls.append(line)
        add_line(path, line)
        if line == "raises":
            raise ValueError
        await asyncio.sleep(1000 * (line == "hangs"))
        return str(path)

    async def body(ctx: Context) -> None:
        async with ctx.workspace_path() as path:
            add_line(path / "log", "before")
            log = Path(await ctx.step(Step("first", inputs=[]), work, path / "log", "first"))
            with suppress(ValueError):
                await ctx.step(Step("raises", inputs=[]), work, log, "raises")
            add_line(log, "between")
            hanging = asyncio.create_task(ctx.step(Step("hangs", inputs=[]), work, log, "hangs"))
            await asyncio.sleep(0.05)
            while "hangs" not in calls:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            hanging.cancel()
            await asyncio.wait([hanging])
            await asyncio.gather(*(ctx.step(Step(name, inputs=[]), work, path / name, name) for name in "xy"))
            if ctx.attempt == 1:
                raise RuntimeError

    with pytest.raises(RuntimeError):
        await world.run(body, task_id="task")
    assert await world.files() == {}
    await world.run(body, task_id="task")
    assert sorted(calls) == ["first", "hangs", "raises", "x", "y"]
    assert await world.texts() == {"log": "before\nfirst\nraises\nbetween\nhangs\n", "x": "x\n", "y": "y\n"}


async def test_waits_commit_only_outside_the_block(world: World) -> None:
    @world.app.task
    async def waiter(ctx: Context) -> None:
        async with ctx.workspace_path() as path:
            add_line(path / "log", "first")
            await ctx.wait_for("inside")
        await ctx.wait_for("outside")
        async with ctx.workspace_path() as path:
            add_line(path / "log", "second")
        await ctx.sleep(60)
        async with ctx.workspace_path() as path:
            add_line(path / "log", "lost")
        raise RuntimeError

    task_id = await world.tester.start("waiter", user="ann")
    assert await world.texts() == {}
    await world.tester.signal(task_id, "inside")
    await world.inside(lambda path: add_line(path / "log", "other"))
    await world.tester.signal(task_id, "outside")
    with pytest.raises(Exception, match="RuntimeError"):
        await world.tester.result(task_id)
    assert await world.texts() == {"log": "first\nother\nsecond\n"}


@pytest.mark.parametrize("step_file", ["own", "log"])
async def test_concurrent_tasks_keep_both_writes_or_fail(world: World, step_file: str) -> None:
    has_begun, may_end = asyncio.Event(), asyncio.Event()

    async def slow(ctx: Context) -> None:
        async with ctx.workspace_path() as path:
            add_line(path / "own", "slow")
            await ctx.step("add", add_line, path / step_file, "step")
            has_begun.set()
            await may_end.wait()

    running = asyncio.create_task(world.run(slow))
    await has_begun.wait()
    await world.inside(lambda path: add_line(path / "log", "quick"))
    may_end.set()
    if step_file == "log":
        with pytest.raises(StaleRead, match="file 'log' has changed"):
            await running
        assert await world.texts() == {"log": "quick\n"}
    else:
        await running
        assert await world.texts() == {"log": "quick\n", "own": "slow\nstep\n"}


async def test_branches_take_turns_and_a_step_cannot_open_the_workspace(world: World) -> None:
    async def branch(ctx: Context, line: str) -> None:
        async with ctx.workspace_path() as path:
            add_line(path / "log", line)
            if line == "raises":
                raise ValueError

    async def body(ctx: Context) -> None:
        await asyncio.gather(*(branch(ctx, line) for line in ("a", "raises", "b")), return_exceptions=True)

    await world.run(body)
    assert await world.texts() == {"log": "a\nb\n"}
    with pytest.raises(InvalidRequest, match="open it around the step"):
        await world.run(lambda ctx: ctx.step("open", branch, ctx, "c"))
