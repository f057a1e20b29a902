"""After random corruption of a stopped master's files, it either refuses to start with a clear error or loses nothing.

The real storage code writes the directory: several segments, a snapshot, terms and votes. "Loses nothing" means that
the state, log, term and vote are unchanged. If the corruption looks like a power loss, entries that were never synced
may be missing. Each corruption is seeded, and the seed is in the test ID.
"""

from __future__ import annotations

import random
import shutil
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import pytest

from coordinator.common.model import WallMs
from coordinator.common.model.errors import CorruptData
from coordinator.core.machine.state import State
from coordinator.core.raft.protocol.entry import is_command, payload_of, stamp, time_of
from coordinator.core.raft.storage.files import ADVICE, SNAPSHOT_NAME
from coordinator.core.raft.storage.log import RaftEntry, RaftLog
from coordinator.core.raft.storage.snapshot import Snapshot, SnapshotStore, encode_file
from coordinator.core.raft.storage.vote import VOTE_NAME, VoteFile
from tests.support.raft.machine import MACHINE, applied, command
from tests.support.raft.network import InlineExecutor

OWNER = "test/m1"
SEGMENT_BYTES = 2_000
ENTRIES = 200
COMPACTED = 60
"""The number of entries in the snapshot. The segments hold the later entries and a few of these."""


@dataclass(frozen=True)
class Found:
    """The state that a master recovers at startup."""

    state: State
    last: RaftEntry
    term: int
    voted_for: str | None

    @property
    def causes(self) -> list[str]:
        """The causes of the applied commands, in order."""
        return applied(self.state)


def entry(index: int) -> RaftEntry:
    """Build a unique entry. Some entries span several sectors."""
    cause = f"c{index}-" + "x" * (index * 37 % 900 if index % 5 == 0 else index % 60)
    return stamp(command(cause).SerializeToString(), WallMs(1_000 + index)), index, 1 + index // 50


def apply_all(state: State, entries: list[RaftEntry]) -> State:
    """Apply the entries as a master would."""
    for content, index, _ in entries:
        assert is_command(content)
        state = MACHINE.apply(state, payload_of(content), index, time_of(content)).state
    return state


def open_journal(directory: Path) -> RaftLog:
    """Open the log with small segments, so that there are several."""
    return RaftLog(directory, OWNER, SEGMENT_BYTES)


def marked_index(directory: Path) -> int:
    """Return the index up to which the vote file says that the log is durable."""
    return VoteFile(directory / VOTE_NAME, OWNER).log_end


@pytest.fixture(scope="module")
def stopped(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory of a master that was stopped cleanly."""
    return make_directory(tmp_path_factory.mktemp("stopped"), is_clean=True)


@pytest.fixture(scope="module")
def killed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory of a master that was killed."""
    return make_directory(tmp_path_factory.mktemp("killed"), is_clean=False)


def make_directory(directory: Path, *, is_clean: bool) -> Path:
    """Write entries 1 to ENTRIES over several terms, with a snapshot at COMPACTED and the log compacted to there."""
    entries = [entry(index) for index in range(1, ENTRIES + 1)]
    with closing(open_journal(directory)) as raft_log:
        raft_log.setCurrentTerm(1, "m1")
        for content, index, term in entries:
            if term != raft_log.getCurrentTerm():
                raft_log.sync()
                raft_log.setCurrentTerm(term, f"m{1 + term % 3}")
            raft_log.add(content, index, term)
            if index == COMPACTED + 20:
                state = apply_all(State(), entries[:COMPACTED])
                before, last = entries[COMPACTED - 2 : COMPACTED]
                data = encode_file(Snapshot(before, last, state), MACHINE.encode)
                (directory / SNAPSHOT_NAME).write_bytes(data)
                raft_log.deleteEntriesTo(COMPACTED - 2)
        raft_log.sync()
        if is_clean:
            raft_log.mark()
    assert len(list(directory.glob("journal-*.log"))) > 5
    return directory


WHOLE = Found(apply_all(State(), [entry(index) for index in range(1, ENTRIES + 1)]), entry(ENTRIES), 5, "m3")
"""The contents of an intact directory."""


def start(directory: Path) -> Found:
    """Load a directory as Consensus does. Raises CorruptData."""
    with closing(open_journal(directory)) as raft_log:
        with closing(SnapshotStore(directory, InlineExecutor(), MACHINE.encode, MACHINE.decode)) as store:
            snapshot = store.load()
        state, done = State(), 0
        if snapshot is not None:
            raft_log.align(snapshot.before, snapshot.last)
            state, done = snapshot.state, snapshot.index
        elif raft_log[0][1] != 1:
            raise CorruptData(f"{raft_log.start_location}: the log begins at entry {raft_log[0][1]}; {ADVICE}")
        state = apply_all(state, [one for one in raft_log[:] if one[1] > done])
        return Found(state, raft_log[-1], raft_log.getCurrentTerm(), raft_log.getVotedForNodeId())


def flip(path: Path, rng: random.Random) -> str:
    """Flip one to three bits of a non-empty file."""
    content = bytearray(path.read_bytes())
    places = [rng.randrange(len(content)) for _ in range(rng.randint(1, 3))]
    for place in places:
        content[place] ^= 1 << rng.randrange(8)
    path.write_bytes(bytes(content))
    return f"flipped bits of {path.name} at {places}"


def cut(path: Path, rng: random.Random) -> str:
    """Truncate a file."""
    content = path.read_bytes()
    size = rng.randrange(len(content))
    path.write_bytes(content[:size])
    return f"cut {path.name} from {len(content)} to {size}"


def blank(path: Path, rng: random.Random) -> str:
    """Zero one sector of a file."""
    content = bytearray(path.read_bytes())
    first = rng.randrange(len(content)) // 512 * 512
    content[first : first + 512] = bytes(len(content[first : first + 512]))
    path.write_bytes(bytes(content))
    return f"zeroed {path.name} at {first}"


def scramble(path: Path, rng: random.Random) -> str:
    """Overwrite part of a file with random bytes."""
    content = bytearray(path.read_bytes())
    first = rng.randrange(len(content))
    size = min(rng.randint(1, 2_000), len(content) - first)
    content[first : first + size] = rng.randbytes(size)
    path.write_bytes(bytes(content))
    return f"scrambled {path.name} from {first} to {first + size}"


def remove(path: Path, rng: random.Random) -> str:
    """Remove a file."""
    path.unlink()
    return f"removed {path.name}"


def swap(path: Path, rng: random.Random) -> str:
    """Overwrite a file with another from the same directory."""
    other = rng.choice([found for found in sorted(path.parent.iterdir()) if found != path])
    path.write_bytes(other.read_bytes())
    return f"put {other.name} in the place of {path.name}"


DAMAGES: tuple[Callable[[Path, random.Random], str], ...] = (flip, flip, flip, cut, cut, blank, scramble, remove, swap)


def corruption(directory: Path, rng: random.Random) -> str:
    """Corrupt one file. Half of the time, pick the last segment, where a torn write is possible."""
    paths = sorted(directory.iterdir())
    last = max(directory.glob("journal-*.log"))
    return rng.choice(DAMAGES)(last if rng.random() < 0.5 else rng.choice(paths), rng)


def check_message(error: CorruptData, directory: Path) -> None:
    """Assert that the error is one line with the file, the offset and the next step."""
    message = str(error)
    assert "\n" not in message
    assert str(directory) in message
    assert "offset " in message
    assert ADVICE in message


@pytest.mark.parametrize("seed", range(100))
def test_corruption_after_a_clean_stop_refuses_or_loses_nothing(stopped: Path, tmp_path: Path, seed: int) -> None:
    """A clean stop marks the whole log as durable, so no truncation can be mistaken for a torn write."""
    directory = tmp_path / "m1"
    shutil.copytree(stopped, directory)
    what = corruption(directory, random.Random(seed))
    try:
        found = start(directory)
    except CorruptData as error:
        check_message(error, directory)
    else:
        assert found == WHOLE, what


@pytest.mark.parametrize("seed", range(100))
def test_corruption_after_a_kill_loses_the_unmarked_tail_at_most(killed: Path, tmp_path: Path, seed: int) -> None:
    """After a kill, the last segment's tail may be dropped as a torn write, but never anything before the mark."""
    directory = tmp_path / "m1"
    shutil.copytree(killed, directory)
    marked = marked_index(directory)
    assert 150 <= marked < ENTRIES
    what = corruption(directory, random.Random(seed))
    try:
        found = start(directory)
    except CorruptData as error:
        check_message(error, directory)
        return
    assert (found.term, found.voted_for) == (WHOLE.term, WHOLE.voted_for), what
    assert found.causes == WHOLE.causes[: len(found.causes)], what
    assert found.last[1] >= marked, what
    if found != WHOLE:
        assert what.startswith(("cut journal", "zeroed journal", "scrambled journal")), what


def test_flipped_bit_is_detected_anywhere_in_the_log(killed: Path, tmp_path: Path) -> None:
    """A flipped bit is detected anywhere in the last segment, and is not mistaken for a torn write at its end."""
    directory = shutil.copytree(killed, tmp_path / "m1")
    path = max(directory.glob("journal-*.log"))
    content = path.read_bytes()
    rng = random.Random(0)
    for place in range(0, len(content), 3):
        corrupted = bytearray(content)
        corrupted[place] ^= 1 << rng.randrange(8)
        path.write_bytes(bytes(corrupted))
        with pytest.raises(CorruptData) as caught:
            open_journal(directory)
        check_message(caught.value, directory)


def test_truncation_of_a_log_that_was_stopped_cleanly_is_found(stopped: Path, tmp_path: Path) -> None:
    """Truncation is detected at any offset, including between records and inside the segment header."""
    directory = shutil.copytree(stopped, tmp_path / "m1")
    path = max(directory.glob("journal-*.log"))
    content = path.read_bytes()
    for size in range(0, len(content), 5):
        path.write_bytes(content[:size])
        with pytest.raises(CorruptData, match="it was durable up to entry 200"):
            open_journal(directory)
        assert path.read_bytes() == content[:size], "what is refused is left as it is"


def test_a_segment_that_is_missing_is_found(killed: Path, tmp_path: Path) -> None:
    """A missing segment is detected, whether it is the first (beyond the snapshot), a middle one or the last."""
    names = sorted(path.name for path in killed.glob("journal-*.log"))
    for name in names:
        directory = shutil.copytree(killed, tmp_path / name)
        (directory / name).unlink()
        with pytest.raises(CorruptData) as caught:
            start(directory)
        check_message(caught.value, directory)


def test_a_torn_write_is_still_dropped(killed: Path, tmp_path: Path) -> None:
    """The master starts after a power loss that leaves the last record truncated or with unwritten sectors."""
    directory = shutil.copytree(killed, tmp_path / "m1")
    path = max(directory.glob("journal-*.log"))
    content = path.read_bytes()
    with closing(open_journal(directory)) as raft_log:
        raft_log.add(stamp(command("y" * 1_500).SerializeToString(), WallMs(9_000)), ENTRIES + 1, 5)
    written = max(directory.glob("journal-*.log")).read_bytes()
    for size in range(len(content) + 1, len(written), 97):
        path.write_bytes(written[:size])
        assert start(directory) == WHOLE
    for first in range(-(-len(content) // 512) * 512, len(written), 512):
        torn = written[:first] + bytes(min(512, len(written) - first)) + written[first + 512 :]
        path.write_bytes(torn)
        assert start(directory) == WHOLE


def test_a_log_truncated_by_a_leader_is_not_corrupt(tmp_path: Path) -> None:
    """A conflict may truncate the log below the mark. The mark is lowered first, so a crash at any step is safe."""
    with closing(open_journal(tmp_path)) as raft_log:
        for index in range(1, 21):
            raft_log.add(*entry(index))
        raft_log.setCurrentTerm(7, None)
        raft_log.mark()
        assert marked_index(tmp_path) == 20
        raft_log.add(entry(9)[0], 9, 7)
        assert marked_index(tmp_path) == 8
    with closing(open_journal(tmp_path)) as raft_log:
        assert raft_log[-1] == (entry(9)[0], 9, 7)


def test_an_empty_segment_with_a_wrong_number_is_found(tmp_path: Path) -> None:
    """A header has no checksum, so an empty segment's first index is checked against the file name."""
    with closing(open_journal(tmp_path)) as raft_log:
        raft_log.add(*entry(1))
    path = max(tmp_path.glob("journal-*.log"))
    header = bytearray(path.read_bytes()[:16])
    header[-1] ^= 4
    path.write_bytes(bytes(header))
    with pytest.raises(CorruptData, match="first index 5 in the header"):
        open_journal(tmp_path)
