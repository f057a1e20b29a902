"""What the steps in a large workspace record, and how much of it they examine."""

import asyncio
import ctypes
import errno
import mmap
import os
import random
import shutil
import sys
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.unit.worker_agent.runtime.workspace.test_storage import SETTINGS, World, add_line, describe
from worker_agent import Step, WorkspaceTooLarge
from worker_agent.base.process.restrictions import kernel
from worker_agent.runtime.values.blobs import TaskBlobs
from worker_agent.runtime.workspace import allowance, beneath, manifest, transfer, watch
from worker_agent.sdk.internals import Internals

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux watches a workspace")

DIRECTORIES = 10
FILES_PER_DIRECTORY = 30


def fill(path, directories=DIRECTORIES):
    for directory in range(directories):
        (path / f"d{directory}").mkdir(exist_ok=True)
        for number in range(FILES_PER_DIRECTORY):
            (path / f"d{directory}" / f"f{number}").write_text(f"{directory} {number}\n")


@pytest.fixture
async def world(tmp_path, monkeypatch):
    monkeypatch.setattr(allowance, "NAME_PREFIX", f"\0test/{os.getpid()}")  # Other tests may run meanwhile.
    if not watch.is_supported(str(tmp_path)):
        pytest.skip("this file system is always scanned")
    created = World(replace(SETTINGS, files_max=50_000))
    async with created.tester:
        await created.inside(fill)
        created.path = await created.inside(Path)
        yield created


def count_calls(monkeypatch, owner, name):
    calls = []
    original = getattr(owner, name)

    def counting(*arguments):
        calls.append(arguments)
        return original(*arguments)

    monkeypatch.setattr(owner, name, counting)
    return calls


def on_disk(root):
    """Return the hash of each file's chunks, and each link's target."""
    found = {}
    for path, value in describe(root).items():
        if isinstance(value, str):
            found[path] = manifest.FileEntry("link", target=value)
        elif len(value) == 1:
            found[path] = manifest.FileEntry("directory", value[0])
        else:
            mode, data, modified_ns = value
            offsets = range(0, len(data), manifest.CHUNK_BYTES)
            chunks = tuple(manifest.chunk_hash(data[each : each + manifest.CHUNK_BYTES]) for each in offsets)
            found[path] = manifest.FileEntry("file", mode, modified_ns, len(data), "", chunks)
    return found


async def recorded(ctx):
    """Download the version that a step would record now."""
    root = await Internals(ctx).replay.files.current_version()
    return await transfer.load(TaskBlobs(Internals(ctx).runtime, is_temporary=True), root, [])


async def check_changes(world, changes, *, is_exposed=False):
    """Make each change that the generator makes before a `yield`, and compare what is recorded with the disk.

    Reading a file makes the watch report it, so the disk is read only after the snapshot, and the next one settles it.
    """
    path = world.path

    async def body(ctx):
        async with ctx.workspace_path() if is_exposed else ctx.workspace():
            await recorded(ctx)
            for _ in changes(path):
                assert (await recorded(ctx)).entries == on_disk(path)
                await recorded(ctx)

    await world.run(body)


@pytest.mark.parametrize("is_restored", [False, True])
@pytest.mark.parametrize("is_exposed", [False, True])
async def test_a_step_examines_only_the_files_that_it_touches(world, monkeypatch, is_exposed, is_restored):
    """A step that touches nothing examines nothing, and one that writes a file examines that file and its pages."""
    if is_restored:
        await world.tester._runner.forget("ann")
    statuses = count_calls(monkeypatch, beneath.Directory, "status")
    pages = count_calls(monkeypatch, manifest, "_encode_page")
    saves = count_calls(monkeypatch, transfer, "_Snapshot")
    counts = []

    async def body(ctx):
        async with ctx.workspace_path() if is_exposed else ctx.workspace() as opened:

            async def write(text):
                if is_exposed:
                    add_line(opened / "d3" / "f3", text)
                else:
                    await opened.write("d3/f3", text)

            await ctx.step(Step("first", inputs=[]), write, "first")
            for name, function, arguments in [("nothing", int, ()), ("write", write, ("new",)), ("nothing", int, ())]:
                for calls in (statuses, pages, saves):
                    calls.clear()
                await ctx.step(Step(name, inputs=[]), function, *arguments)
                counts.append((len(statuses), len(pages), len(saves)))

    await world.run(body)
    assert counts[0] == counts[2] == (0, 0, 0)
    assert counts[1] in [(2 if is_exposed else 1, encoded, 1) for encoded in (1, 2, 3)]


async def test_a_workspace_that_grows_in_its_block_is_watched_from_then_on(world, monkeypatch):
    """The steps after an installation do not list what it has installed."""
    statuses = count_calls(monkeypatch, beneath.Directory, "status")
    counts = []

    async def body(ctx):
        async with ctx.workspace_path() as path:
            await ctx.step("install", fill, path)
            statuses.clear()
            await ctx.step("nothing", int)
            counts.append(len(statuses))

    await world.run(body, "bob")
    assert counts[0] == 0


@pytest.mark.parametrize("is_exposed", [False, True])
async def test_renamed_and_replaced_directories_stay_watched(world, tmp_path, is_exposed):
    """Changes are recorded under the new name of a directory, in a new one, and in one that takes an old name."""

    def changes(path):
        yield (path / "d0").rename(path / "d1" / "moved")
        yield add_line(path / "d1" / "moved" / "f1", "after the move")
        yield (path / "d1" / "moved" / "new").touch()
        shutil.rmtree(path / "d2")
        (path / "d2" / "a" / "b").mkdir(parents=True)
        yield add_line(path / "d2" / "a" / "b" / "c", "at once")
        yield add_line(path / "d2" / "a" / "b" / "d", "later")
        yield (path / "d3").rename(tmp_path / "outside")
        add_line(tmp_path / "outside" / "f1", "while outside")
        yield (tmp_path / "outside").rename(path / "d3")
        yield (path / "d4" / "f1").rename(path / "d5" / "f1")
        yield add_line(path / "d5" / "f1", "in its new place")
        with ExitStack() as stack:
            stack.callback(os.close, os.open(path, os.O_RDONLY))  # This delays the old root's own event.
            shutil.rmtree(path)
            yield path.mkdir()
            yield add_line(path / "again", "in a new root")

    await check_changes(world, changes, is_exposed=is_exposed)


async def test_a_write_through_a_hard_link_is_recorded(world, tmp_path):
    """It does not matter whether the link is inside, outside, or gone before the step ends."""

    def changes(path):
        yield os.link(path / "d0" / "f0", path / "twin")
        yield add_line(path / "twin", "inside")
        os.link(path / "d0" / "f1", tmp_path / "twin")
        yield add_line(tmp_path / "twin", "outside")
        os.link(path / "d0" / "f2", path / "brief")
        add_line(path / "brief", "brief")
        yield (path / "brief").unlink()

    await check_changes(world, changes)


@pytest.mark.parametrize("is_exposed", [False, True])
async def test_each_write_through_a_mapping_is_recorded(world, is_exposed):
    """That holds for a page that is dirty already, and after the file's descriptor is closed."""
    libc = ctypes.CDLL(None)
    libc.mmap.restype = ctypes.c_void_p

    def changes(path):
        file = os.open(path / "d0" / "f0", os.O_RDWR)
        # `mmap.mmap` would keep a descriptor.
        address = libc.mmap(None, ctypes.c_size_t(1), mmap.PROT_WRITE, mmap.MAP_SHARED, file, ctypes.c_long(0))
        yield os.close(file)
        for value in b"abc":
            yield ctypes.memset(address, value, 1)
        ctypes.memset(address, ord("d"), 1)
        yield libc.munmap(ctypes.c_void_p(address), ctypes.c_size_t(1))

    await check_changes(world, changes, is_exposed=is_exposed)


async def test_changes_are_recorded_after_the_queue_has_overflowed(world):
    """The kernel drops the events of the last changes, and the new directory among them is watched all the same."""
    events_max = int(await asyncio.to_thread(Path("/proc/sys/fs/inotify/max_queued_events").read_text))

    def changes(path):
        for number in range(events_max):
            os.utime(f"{path}/d0/f{number % 2}")  # Equal events in a row would be merged.
        (path / "new").mkdir()
        (path / "d1" / "f0").unlink()
        yield add_line(path / "d1" / "f1", "dropped")
        yield add_line(path / "new" / "file", "afterwards")

    await check_changes(world, changes)


@pytest.mark.parametrize("watches_max", [0, 50, 320])
async def test_changes_are_recorded_when_the_kernel_refuses_a_watch(world, monkeypatch, watches_max):
    """The limit is reached at once, while the workspace opens, or when it grows."""
    numbers = set()
    add_watch = kernel.add_watch

    def limited(*arguments):
        if len(numbers) >= watches_max:
            raise OSError(errno.ENOSPC, "No space left on device")
        number = add_watch(*arguments)
        numbers.add(number)
        return number

    def changes(path):
        yield fill(path, DIRECTORIES + 1)
        for number in (0, FILES_PER_DIRECTORY - 1):
            yield add_line(path / f"d{DIRECTORIES}" / f"f{number}", "unwatched")

    monkeypatch.setattr(kernel, "add_watch", limited)
    await check_changes(world, changes)
    assert len(numbers) == watches_max


async def test_random_changes_are_recorded_as_a_scan_would(world):
    """Each version equals the disk, has the pages of a fresh encoding, and links to only the packs that it needs."""
    rng = random.Random(2)

    def change(path):
        def choose():
            return path.joinpath(f"d{rng.randrange(12)}", *rng.choices(["a", "f1", "f20"], k=rng.randrange(3)))

        target = choose()
        match rng.randrange(12):
            case 0:
                shutil.rmtree(target) if target.is_dir() and not target.is_symlink() else target.unlink()
            case 1 | 2:
                target.mkdir(parents=True)
            case 3:
                target.symlink_to("nothing/there")
            case 4:
                target.rename(choose())
            case 5:
                target.chmod(rng.choice([0o700, 0o755]))
            case 6:
                os.link(target, choose())
            case _:
                with target.open(rng.choice(["ab", "wb"])) as file:
                    file.write(rng.randbytes(rng.choice([10, 150_000])))

    expected = {}

    async def body(ctx):
        async with ctx.workspace_path() as path:
            for number in range(60):
                add_line(path / f"new{number}", str(number))  # Each keeps a small pack, so packs are merged.
                for _ in range(4):
                    with suppress(OSError):
                        change(path)
                version = await recorded(ctx)
                if number % 5 == 0:
                    assert version.entries == on_disk(path)
                    await recorded(ctx)
                pages = manifest.encode_pages(sorted(version.entries), version.entries, version.places)
                assert {page.name for page in pages} == version.pages.keys()
                assert {place.pack for place in version.places.values()} == version.packs.keys()
                assert len(version.packs) <= manifest.SMALL_PACKS_MAX + 2
            expected.update(describe(path))

    await world.run(body)
    assert await world.files() == expected


async def test_a_retry_restores_what_the_steps_recorded(world):
    """A file that was restored and then deleted stays deleted, and a later step builds on the replayed ones."""
    calls = []

    def work(path, line):
        calls.append(line)
        add_line(path / "d0" / "f0", line)
        (path / "d1" / line).unlink()

    async def body(ctx):
        async with ctx.workspace_path() as path:
            for line in ("f1", "f2") if ctx.attempt == 1 else ("f1", "f2", "f3"):
                await ctx.step(Step(line, inputs=[]), work, path, line)
            assert (await recorded(ctx)).entries == on_disk(path)
            if ctx.attempt == 1:
                raise RuntimeError

    await world.tester._runner.forget("ann")
    with pytest.raises(RuntimeError):
        await world.run(body, task_id="task")
    await world.run(body, task_id="task")
    texts = await world.texts()
    assert calls == ["f1", "f2", "f3"]
    assert texts["d0/f0"] == "0 0\nf1\nf2\nf3\n"
    assert not {"d1/f1", "d1/f2", "d1/f3"} & texts.keys()


async def test_a_step_that_exceeds_a_limit_fails_and_no_watch_outlives_its_block(world):
    """A rename does not count its bytes twice, and a failed block gives its watches back too."""

    def grow(path, name):
        (path / name).touch()
        os.truncate(path / name, SETTINGS.bytes_max * 3 // 4)

    async def body(ctx):
        async with ctx.workspace_path() as path:
            await ctx.step("large", grow, path, "z")
            await ctx.step("rename", os.rename, path / "z", path / "a")
            await ctx.step("too large", grow, path, "d0/second")

    def instances():
        return [each for each in Path("/proc/self/fd").iterdir() if each.resolve().name == "anon_inode:inotify"]

    before = instances()
    with pytest.raises(WorkspaceTooLarge, match="d0/second"):
        await world.run(body)
    await world.inside(os.listdir)
    assert instances() == before


async def test_a_mapping_is_followed_without_opening_its_file_in_the_handlers_process(world, monkeypatch):
    """Steps open no unchanged file of `workspace_path`, and still record a later write through its mapping."""
    opens = count_calls(monkeypatch, beneath.Directory, "open")

    async def body(ctx):
        async with ctx.workspace_path() as path:
            opens.clear()
            with (path / "d0" / "f0").open("r+b") as file, mmap.mmap(file.fileno(), 0) as memory:
                await recorded(ctx)
                await recorded(ctx)
                assert not opens
                for value in b"ab":
                    memory[0] = value
                    assert (await recorded(ctx)).entries["d0/f0"].chunks == (manifest.chunk_hash(memory[:]),)

    await world.run(body)


async def test_workspaces_leave_half_of_the_instances_and_watches(world, monkeypatch):
    """A tree that does not fit takes nothing, one that outgrows the rest gives all back, and closing makes room."""
    limits = {"max_user_instances": 128, "max_user_watches": 1280}
    monkeypatch.setattr(allowance, "read_limit", limits.get)
    added = count_calls(monkeypatch, kernel, "add_watch")

    with ExitStack() as stack:

        def opened(entries):
            created = watch.Watch(str(world.path))
            stack.callback(created.close)
            created.open(entries)
            return created

        assert not opened(640).is_open
        assert not added
        first = opened(600)
        assert first.is_open
        assert not opened(100).is_open
        growing = opened(1)
        for number in range(FILES_PER_DIRECTORY):
            assert growing.is_open
            growing.add_unused(f"d0/f{number}", is_directory=False)
        assert not growing.is_open
        first.close()
        limits["max_user_instances"] = 6
        assert [opened(1).is_open for _ in range(4)] == [True, True, True, False]


async def test_opening_a_workspace_opens_each_directory_once(world, monkeypatch):
    """The walk does not start again at the root for each of them."""
    await world.inside(lambda path: [(path / "d0" / "a" / "b" / str(each)).mkdir(parents=True) for each in range(20)])
    opens = count_calls(monkeypatch, beneath.Directory, "child")
    counts = []

    async def body(ctx):
        async with ctx.workspace_path():
            counts.append(len(opens))

    await world.run(body)
    assert counts[0] == 1 + DIRECTORIES + 22


async def test_restoring_and_committing_ask_the_kernel_nothing_about_each_file(world, monkeypatch):
    """The handler is outside its block then, and has left no file open."""
    await world.tester._runner.forget("ann")
    questions = [count_calls(monkeypatch, kernel, name) for name in ("close_under_lease", "may_have_writer")]
    await world.inside(lambda path: fill(path, DIRECTORIES + 1))
    assert sum(map(len, questions)) == 1  # Whether the new copy can be watched.


def test_no_lease_is_taken_if_its_signal_cannot_be_set(monkeypatch):
    """The default signal would end the process, so the file counts as having a writer."""
    commands = []

    def refuse(descriptor, command, value):
        commands.append(command)
        return -1

    monkeypatch.setattr(kernel, "_libc_with_gil", SimpleNamespace(fcntl=refuse))
    assert kernel.may_have_writer(0)
    assert commands == [kernel._F_SETSIG]
