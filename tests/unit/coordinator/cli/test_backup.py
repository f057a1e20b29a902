"""Backups: the file format, the restored state, and the restored data directories."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest

from coordinator.api.v1 import cluster_pb2, command_pb2, snapshot_pb2, types_pb2
from coordinator.cli import main as cli_main
from coordinator.cli.backup.restore import _next_steps
from coordinator.common.config.loader import render
from coordinator.common.config.settings import ClusterConfig, MasterSettings
from coordinator.common.model import ManualClock, WallMs
from coordinator.common.model.codec import settings_to_proto
from coordinator.common.model.errors import ConfigError, CorruptData, InvalidRequest, Refused
from coordinator.common.runtime.lock import DirectoryLock
from coordinator.common.tls.certificates import Role
from coordinator.common.tls.provision import ensure
from coordinator.core.machine.backup import (
    EPOCH_LEAP,
    INDEX_LEAP,
    TERM_LEAP,
    Backup,
    RestoreOptions,
    check_restored_id,
    decode_backup,
    encode_backup,
    make_nonce,
    restored_id,
    restored_state,
    restored_term,
)
from coordinator.core.machine.machine import apply
from coordinator.core.machine.snapshot import encode_snapshot
from coordinator.core.machine.state import State
from coordinator.core.machine.validate import validate, validate_step
from coordinator.core.raft import interface
from coordinator.core.raft.protocol.entry import NO_OP, stamp
from coordinator.core.raft.storage.identity import DiskIdentity
from coordinator.core.raft.storage.log import RaftLog
from coordinator.core.raft.storage.restore import require_empty, restore_data_directory
from coordinator.core.raft.storage.snapshot import decode_file
from coordinator.features.cron.machine.pause import OPEN
from coordinator.features.cron.machine.tables import LAUNCHES
from coordinator.server.rpc.masters import ClusterMasters
from tests.support.drivers.machine import MachineDriver
from tests.unit.coordinator.features.cron.test_machine_launches import cluster, commit, finish

NONCE = "0123456789abcdef"
HEADER = snapshot_pb2.BackupHeader(cluster_name="local", term=7, taken_unix_ms=1_700_000_000_000, master_id="m2")


def some_state() -> State:
    """Return a state with workers, assigned and unassigned shards, and a move in progress."""
    driver = MachineDriver()
    driver.bootstrap()
    for name in "abc":
        driver.add_worker(name)
    driver.assign(1, "a", "b")
    driver.start_move(1, "a", "c", types_pb2.MOVE_KIND_BALANCE)
    return driver.state


def some_backup(state: State | None = None) -> Backup:
    """Return a decoded backup of the state."""
    return decode_backup(encode_backup(HEADER, state or some_state()), "file")


def test_backup_round_trips_the_state() -> None:
    """The state round-trips, and the header identifies its origin."""
    state = some_state()
    backup = some_backup(state)
    assert backup.state == state
    assert (backup.header.index, backup.header.cluster_id) == (state.index, "c1")
    assert (backup.header.term, backup.header.master_id) == (7, "m2")


async def test_backup_encoding_releases_the_gil_between_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    """The encoding thread releases the GIL after each piece, as for a snapshot, so that no election starts."""
    rests_s: list[float] = []
    monkeypatch.setattr(interface, "time", SimpleNamespace(sleep=rests_s.append))
    state = some_state()

    async def read(consistency: int, context: Any) -> State:
        return state

    master = SimpleNamespace(
        read=read, config=ClusterConfig(), raft=SimpleNamespace(term=7), clock=ManualClock(), self_id="m2"
    )
    service = ClusterMasters(cast(Any, SimpleNamespace(master=master)))
    parts = [part.data async for part in service.Backup(cluster_pb2.BackupRequest(), cast(Any, None))]
    assert decode_backup(b"".join(parts), "file").state == state
    pieces: list[None] = []
    encode_snapshot(state, pause=lambda: pieces.append(None))
    assert rests_s == [interface.ENCODE_PAUSE_S] * len(pieces)


def test_every_corruption_is_found() -> None:
    """Every flipped byte and every truncation raises a one-line CorruptData with the file's name."""
    content = encode_backup(HEADER, some_state())
    corrupted = [content[:size] for size in range(len(content))]
    corrupted += [content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :] for at in range(len(content))]
    for data in (*corrupted, content + b"x"):
        with pytest.raises(CorruptData, match=r"^some file: [^\n]*$"):
            decode_backup(data, "some file")


def test_newer_backup_format_is_reported_as_such() -> None:
    """A file of a later version says so, instead of looking corrupted."""
    content = bytearray(encode_backup(HEADER, some_state()))
    content[7] += 1
    with pytest.raises(CorruptData, match="version 2 of the format, but 1 is supported; upgrade"):
        decode_backup(bytes(content), "file")


def test_restore_advances_counters_and_keeps_everything_else() -> None:
    """Index, epochs, term and next ids jump ahead; the state is on hold, otherwise unchanged, and accepts commands."""
    state, backup = some_state(), some_backup()
    restored = restored_state(backup, restored_id(backup, NONCE))
    validate(restored)
    assert restored.index == state.index + INDEX_LEAP
    assert restored_term(backup) == 7 + TERM_LEAP
    assert restored.shards[1].epoch >= state.shards[1].epoch + EPOCH_LEAP
    assert restored.shards[2].epoch == 0
    assert min(restored.next_shard_id - state.next_shard_id, restored.next_move_id - state.next_move_id) > 0
    same = replace(
        restored,
        cluster_id=state.cluster_id,
        index=state.index,
        shards=state.shards,
        next_shard_id=state.next_shard_id,
        next_move_id=state.next_move_id,
    )
    assert same == replace(state, settings=replace(state.settings, is_on_hold=True))
    assert [replace(restored.shards[id], epoch=0) for id in state.shards] == [
        replace(shard, epoch=0) for shard in state.shards.values()
    ]
    command = command_pb2.Command(drain_node=command_pb2.DrainNode(node_id="a"))
    after = apply(restored, command, restored.index + 2, restored.time_ms)
    assert after.result.WhichOneof("outcome") == "applied"
    validate(after.state)
    validate_step(restored, after.state)


def test_a_later_restore_reuses_no_epoch_or_shard_id() -> None:
    """Workers remember the epochs of every cluster that they served, whichever backup it came from."""

    def restore(backup: Backup, after_s: int) -> State:
        return restored_state(backup, restored_id(backup, make_nonce(1_800_000_000 + after_s, bytes(4))))

    first = restore(old := some_backup(), 0)
    new = some_backup(first)
    for earlier, later in pairwise([first, restore(old, 1), restore(new, 2), restore(new, 3), restore(old, 4)]):
        assert later.shards[1].epoch >= earlier.shards[1].epoch + 1_000
        assert abs(later.next_shard_id - earlier.next_shard_id) > 65_536
    assert restore(new, -60).shards[1].epoch == first.shards[1].epoch + EPOCH_LEAP, "the clock is behind"


def test_restore_ends_open_launches() -> None:
    """Open launches are ended, since their outcome is unknown."""
    driver, at = cluster()
    times = waiting, retried, ordered, running = [at + 60_000 * number for number in range(4)]
    commit(driver, waiting)
    for time in (retried, ordered, running):
        commit(driver, time, "a")
    driver.accept(finish_launch=finish(retried, 1, types_pb2.LAUNCH_STATE_FAILED, retry_at=running + 60_000))
    driver.accept(start_launch=command_pb2.StartLaunch(job_id="j", scheduled_at_unix_ms=running, attempt=1))
    backup = some_backup(driver.state)
    paused = restored_state(backup, "a")
    validate(paused)
    assert paused.settings.is_cron_stopped
    ends = [LAUNCHES.of(paused)["j", WallMs(time)] for time in times]
    assert [end.state.name for end in ends] == ["CANCELLED", "CANCELLED", "LOST", "LOST"]
    assert [end.reason for end in ends] == [OPEN, f"exit status 1; {OPEN}", OPEN, OPEN]


def test_restore_with_user_state_forgets_workers_and_never_reuses_a_shard_id() -> None:
    """No store on a surviving worker, even from an earlier restore of the same file, can receive the load."""
    driver, at = cluster()
    commit(driver, at, "a")
    for backup in (some_backup(), some_backup(driver.state)):
        first, second = (restored_state(backup, id, RestoreOptions(user_state=True)) for id in ("a", "b"))
        during_load = restored_state(some_backup(first), "c")
        for state in (first, second, during_load):
            validate(state)
            assert not state.nodes
            assert {shard.restoring_from for shard in state.shards.values()} == {backup.digest}
        ids = [*backup.state.shards, *first.shards, *second.shards, *during_load.shards]
        assert len(set(ids)) == len(ids)


def test_cluster_id_is_valid_only_with_its_options() -> None:
    """Masters that were restored in different ways would start from different states."""
    backup = some_backup()
    cluster_id = restored_id(backup, NONCE, RestoreOptions(user_state=True))
    with pytest.raises(InvalidRequest, match="was created with --user-state; restore every master"):
        check_restored_id(backup, cluster_id)


def test_cluster_id_is_valid_only_with_its_backup_file() -> None:
    """A cluster id printed by one restore is accepted only with the same file."""
    backup, other = some_backup(), some_backup(replace(some_state(), next_move_id=99))
    made = restored_id(backup, NONCE)
    assert len(made) == 32
    check_restored_id(backup, made)
    for wrong in (restored_id(other, NONCE), made[:-1], made.upper(), "c1"):
        with pytest.raises(InvalidRequest, match="does not match this backup"):
            check_restored_id(backup, wrong)


def test_master_starts_from_a_restored_directory(tmp_path: Path) -> None:
    """It has the snapshot, the term, no vote, and the identity; a master of another name refuses it."""
    backup = some_backup()
    state = restored_state(backup, restored_id(backup, NONCE))
    directory = tmp_path / "m1"
    restore_data_directory(directory, "local/m1", ["m1"], state, 1_000_007)
    snapshot = decode_file((directory / "snapshot").read_bytes(), "snapshot")
    assert snapshot.state == state
    assert snapshot.last[1:] == (state.index + 1, 1_000_007)
    assert DiskIdentity(directory).cluster_id == state.cluster_id
    journal = RaftLog(directory, "local/m1")
    assert (journal.getCurrentTerm(), journal.getVotedForNodeId()) == (1_000_007, None)
    journal.align(snapshot.before, snapshot.last)
    assert len(journal) == 2
    journal.close()
    with pytest.raises(CorruptData, match="belongs to local/m1"):
        RaftLog(directory, "local/m2")


def test_a_stopped_masters_disk_gives_a_backup(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A backup from a disk has its state and leaves it unchanged; a running master or a missing one is an error."""
    directory, file = tmp_path / "m1", tmp_path / "state.backup"
    arguments = ["backup", "create", str(file), "--from", str(directory)]
    assert cli_main.run(arguments) == 1
    assert "not a master's data directory" in capsys.readouterr().err
    state = some_state()
    restore_data_directory(directory, "local/m1", ["m1", "m2", "m3"], state, 7)
    before = {path.name: path.read_bytes() for path in directory.iterdir()}
    with DirectoryLock(directory):
        assert cli_main.run(arguments) == 1
        assert "stop it first" in capsys.readouterr().err
    assert not file.exists()
    assert cli_main.run(arguments) == 0
    made = decode_backup(file.read_bytes(), "file")
    assert (made.state, made.header.term, made.header.master_id) == (state, 7, "m1")
    assert {path.name: path.read_bytes() for path in directory.iterdir() if path.name != "lock"} == before
    assert sorted(path.name for path in tmp_path.iterdir()) == ["m1", "state.backup"]

    (directory / "lost+found").mkdir()
    inside = directory / "state.backup"
    assert cli_main.run(["backup", "create", str(inside), "--from", str(directory)]) == 0
    assert inside.read_bytes() == file.read_bytes()
    (directory / "snapshot").write_bytes(before["snapshot"][:-1] + b"?")
    capsys.readouterr()
    assert cli_main.run(arguments) == 1
    told = capsys.readouterr().err
    assert f"error: {directory}/snapshot, offset" in told
    assert "use another master's disk" in told
    assert "start it empty" not in told


def test_backup_from_disk_includes_entries_after_the_snapshot(tmp_path: Path) -> None:
    """The whole log is applied, even entries not known to be committed; term and index come from the log."""
    directory, file, state = tmp_path / "m1", tmp_path / "state.backup", some_state()
    restore_data_directory(directory, "local/m1", ["m1", "m2", "m3"], state, 7)
    snapshot = decode_file((directory / "snapshot").read_bytes(), "snapshot")
    journal = RaftLog(directory, "local/m1")
    journal.align(snapshot.before, snapshot.last)
    paused = settings_to_proto(replace(state.settings, cron_paused=True))
    pause = command_pb2.Command(change_settings=command_pb2.ChangeSettings(settings=paused))
    journal.add(NO_OP, snapshot.index + 1, 9)
    journal.add(stamp(pause.SerializeToString(), WallMs(state.time_ms + 1)), snapshot.index + 2, 9)
    journal.sync()
    journal.close()
    assert cli_main.run(["backup", "create", str(file), "--from", str(directory)]) == 0
    made = decode_backup(file.read_bytes(), "file")
    assert made.state.settings == replace(state.settings, cron_paused=True)
    assert (made.header.term, made.header.index) == (9, snapshot.index + 2)


def test_restore_refuses_a_non_empty_directory(tmp_path: Path) -> None:
    """The error names the directory and one of its files; a leftover lock file does not count."""
    require_empty(tmp_path / "missing")
    (tmp_path / "lock").write_text("1\n")
    require_empty(tmp_path)
    (tmp_path / "vote.json").write_text("{}")
    with pytest.raises(Refused, match=r"has state \(vote.json\); restore never overwrites data"):
        require_empty(tmp_path)


def test_interrupted_restore_does_not_start(tmp_path: Path) -> None:
    """A directory whose restore was interrupted before the snapshot is refused by master and restore."""
    backup = some_backup()
    restore_data_directory(
        tmp_path / "m1", "local/m1", ["m1"], restored_state(backup, restored_id(backup, NONCE)), 1_000_007
    )
    (tmp_path / "m1" / "snapshot").unlink()
    with pytest.raises(CorruptData, match="the log is missing"):
        RaftLog(tmp_path / "m1", "local/m1")
    with pytest.raises(Refused, match="has state"):
        require_empty(tmp_path / "m1")


def test_an_identity_is_never_changed(tmp_path: Path) -> None:
    """A directory keeps its first cluster id across restarts, and rejects another id or a corrupt file."""
    identity = DiskIdentity(tmp_path)
    identity.set_cluster_id("")
    assert identity.cluster_id == ""
    identity.set_cluster_id("c1")
    identity.set_cluster_id("c1")
    assert DiskIdentity(tmp_path).cluster_id == "c1"
    with pytest.raises(CorruptData, match="belongs to cluster c1, but its state to c2"):
        identity.set_cluster_id("c2")
    for content in (b"", b"{}", b'{"cluster_id": "c1", "crc32": 1}', b"[]", b"\xff"):
        (tmp_path / "identity.json").write_bytes(content)
        with pytest.raises(CorruptData, match=r"identity.json, offset 0"):
            DiskIdentity(tmp_path)


def test_master_list_can_change_until_the_first_vote(tmp_path: Path) -> None:
    """The master list can change until the disk votes; a voter without this file adopts the configured list."""
    DiskIdentity(tmp_path).set_masters(["m1", "m2"])
    identity = DiskIdentity(tmp_path)
    identity.set_masters(["m3", "m1", "m2"])
    identity.become_voter()
    assert DiskIdentity(tmp_path).masters == ["m1", "m2", "m3"]
    with pytest.raises(ConfigError):
        DiskIdentity(tmp_path).set_masters(["m1", "m2"])
    (tmp_path / "identity.json").unlink()
    (tmp_path / "vote.json").touch()
    DiskIdentity(tmp_path).set_masters(["m1"])
    assert DiskIdentity(tmp_path).masters == ["m1"]


class TestCommands:
    @pytest.fixture
    def config(self, tmp_path: Path) -> Path:
        """Write a configuration with three masters."""
        masters = tuple(
            MasterSettings(f"m{n}", f"127.0.0.1:71{n}", f"127.0.0.1:72{n}", f"127.0.0.1:73{n}") for n in (1, 2, 3)
        )
        path = tmp_path / "cluster.toml"
        path.write_text(render(ClusterConfig(masters=masters)))
        return path

    @pytest.fixture
    def file(self, tmp_path: Path) -> Path:
        """Write a backup file."""
        path = tmp_path / "state.backup"
        path.write_bytes(encode_backup(HEADER, some_state()))
        return path

    def test_verify_describes_valid_files_and_rejects_corrupt_ones(
        self, file: Path, capsys: pytest.CaptureFixture[str]
    ) -> None:
        """A valid file is described; a corrupt or missing one gives a one-line error."""
        assert cli_main.run(["backup", "verify", str(file)]) == 0
        assert "3 workers, 4 shards, 0 cron jobs" in capsys.readouterr().out
        assert cli_main.run(["backup", "verify", str(file), "-o", "json"]) == 0
        assert '"cluster_id": "c1"' in capsys.readouterr().out
        file.write_bytes(file.read_bytes()[:-1])
        assert cli_main.run(["backup", "verify", str(file)]) == 1
        assert "use another backup" in capsys.readouterr().err
        assert cli_main.run(["backup", "verify", str(file.with_name("gone"))]) == 1
        assert "cannot be read" in capsys.readouterr().err

    def test_a_failed_backup_leaves_the_old_file(
        self, file: Path, tmp_path_factory: pytest.TempPathFactory, capsys: pytest.CaptureFixture[str]
    ) -> None:
        """Without a cluster the file stays as it was, and nothing else is left beside it."""
        certificates = tmp_path_factory.mktemp("certificates")
        ensure(certificates, "fleet", [(Role.OPERATOR, "ann")])
        shown = ["--certificate-directory", str(certificates)]
        before = file.read_bytes()
        assert cli_main.run(["--address", "127.0.0.1:1", *shown, "--timeout", "1", "backup", "create", str(file)]) == 3
        assert "cannot reach the cluster" in " ".join(capsys.readouterr().err.split())
        assert file.read_bytes() == before
        assert [path.name for path in file.parent.iterdir() if path != file.parent / "cluster.toml"] == [file.name]

    def test_masters_can_be_restored_one_at_a_time(
        self, config: Path, file: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
    ) -> None:
        """The first restore prints the id that the others take; all get the same state; none is overwritten."""
        assert cli_main.run(["restore", "masters", str(file), "--config", str(config), "--id", "m1"]) == 0
        said = capsys.readouterr().out
        cluster_id = DiskIdentity(tmp_path / "data" / "m1").cluster_id
        assert f"--id m2 --id m3 --cluster-id {cluster_id}" in said
        assert f"worker-agent --accept-cluster {cluster_id}" in said
        arguments = ["restore", "masters", str(file), "--config", str(config), "--cluster-id", cluster_id]
        assert cli_main.run([*arguments, "--id", "m2", "--id", "m3"]) == 0
        snapshots = {(tmp_path / "data" / f"m{n}" / "snapshot").read_bytes() for n in (1, 2, 3)}
        assert len(snapshots) == 1
        capsys.readouterr()
        assert cli_main.run([*arguments, "--id", "m3"]) == 1
        assert "has state" in capsys.readouterr().err

    def test_restore_all_checks_every_directory_before_writing(
        self, config: Path, file: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
    ) -> None:
        """When the last directory has state, the first one is not written either."""
        (tmp_path / "elsewhere" / "m3").mkdir(parents=True)
        (tmp_path / "elsewhere" / "m3" / "snapshot").write_text("")
        arguments = ["restore", "masters", str(file), "--config", str(config), "--all"]
        assert cli_main.run([*arguments, "--into", str(tmp_path / "elsewhere")]) == 1
        assert "restore never overwrites data" in " ".join(capsys.readouterr().err.split())
        assert not (tmp_path / "elsewhere" / "m1").exists()
        assert cli_main.run(arguments) == 0
        assert "next: start all masters" in capsys.readouterr().out

    @pytest.mark.parametrize(
        ("arguments", "status", "said"),
        [
            (["--id", "m9"], 1, "'m9' is not a master of this configuration"),
            (["--id", "m1", "--cluster-id", "c1"], 1, "does not match this backup"),
            ([], 2, "name the masters with --id ID, or use --all"),
            (["--all", "--id", "m1"], 2, "name the masters with --id ID, or use --all"),
        ],
    )
    def test_invalid_restores_write_nothing(
        self,
        config: Path,
        file: Path,
        arguments: list[str],
        status: int,
        said: str,
        capsys: pytest.CaptureFixture[str],
    ) -> None:
        """Each is refused with a message before anything is written."""
        assert cli_main.run(["restore", "masters", str(file), "--config", str(config), *arguments]) == status
        assert said in " ".join(capsys.readouterr().err.split())
        assert not (config.parent / "data").exists()


@pytest.mark.parametrize("is_accepted", [False, True])
def test_the_command_for_the_other_masters_accepts_the_same_loss(is_accepted: bool) -> None:
    """They would refuse a partial backup otherwise."""
    steps = _next_steps(
        Mock(),
        arguments="state.backup",
        config=None,
        cluster_id="id",
        remaining=["m2"],
        options=RestoreOptions(user_state=True),
        accept_data_loss=is_accepted,
    )
    (command,) = [line for line in steps if "--id m2" in line]
    assert ("--accept-data-loss" in command) == is_accepted
