"""Three masters over real sockets and files."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from coordinator.api.v1 import command_pb2, peer_pb2
from coordinator.common.config.settings import RaftSettings
from coordinator.common.model import ManualClock
from coordinator.common.model.errors import (
    ConfigError,
    CoordinatorError,
    CorruptData,
    InvalidRequest,
    NoLeader,
    OutcomeUnknown,
    Overloaded,
    TimedOut,
)
from coordinator.core.machine.state import Transition
from coordinator.core.raft import ApplyFailed, Machine
from coordinator.core.raft.protocol import engine, proposals
from coordinator.core.raft.storage.files import DiskFailed
from coordinator.core.raft.transport.frames import FRAME_BYTES_MAX, pack
from tests.support.cluster import RELAXED_RAFT
from tests.support.raft.cluster import CLUSTER_NAME, cluster, until
from tests.support.raft.machine import POISON, applied, command, times
from tests.support.raft.snapshots import force_snapshot
from tests.support.waiting import WAIT_S


async def test_cluster_runs_the_real_state_machine(tmp_path: Path) -> None:
    """With the real state machine, a cluster bootstraps, refuses a second bootstrap, and survives a restart."""
    async with cluster(tmp_path, machine=Machine()) as masters:
        leader = await masters.leader()
        bootstrap = command_pb2.Command(
            bootstrap_cluster=command_pb2.BootstrapCluster(cluster_id="c1", shards=8), cause="test"
        )
        assert (await leader.propose(bootstrap)).HasField("applied")
        assert (await leader.propose(bootstrap)).HasField("refusal")
        force_snapshot(leader)
        await until(lambda: (tmp_path / leader.self_id / "snapshot").exists())
        await masters.stop()
        await masters.start()
        leader = await masters.leader()
        assert leader.state.cluster_id == "c1"
        assert len(leader.state.shards) == 8


async def test_forwarded_commands_carry_the_leaders_time(tmp_path: Path) -> None:
    """An entry has the leader's time, even if it was proposed through a follower with a wrong clock."""
    async with cluster(tmp_path) as masters:
        follower = (await masters.followers())[0].self_id
        masters.clocks[follower] = ManualClock(wall_ms=1_000)
        await masters.stop(follower)
        await masters.start(follower)
        await masters.leader()
        await masters.nodes[follower].propose(command("late"))
        assert abs(times(masters.nodes[follower].state)[-1] - time.time() * 1_000) < 10_000


async def test_one_master_restarts_with_its_state(tmp_path: Path) -> None:
    """A restarted master keeps its state and catches up on what it missed."""
    async with cluster(tmp_path) as masters:
        leader = await masters.leader()
        away = (await masters.followers())[0].self_id
        await leader.propose(command("before"))
        await masters.stop(away)
        await leader.propose(command("meanwhile"))
        await masters.start(away)
        await until(lambda: masters.nodes[away].is_ready)
        assert applied(masters.nodes[away].state) == ["before", "meanwhile"]


async def test_all_masters_restart_with_their_state(tmp_path: Path) -> None:
    """After all masters restart, every acknowledged command is still there and the term is higher."""
    async with cluster(tmp_path) as masters:
        leader = await masters.leader()
        term = leader.term
        await asyncio.gather(*(leader.propose(command(f"c{number}")) for number in range(200)))
        await masters.stop()
        await masters.start()
        leader = await masters.leader()
        assert leader.term > term
        assert len(applied(leader.state)) == 200
        await masters.agree()


async def test_lost_leader_is_replaced_and_nothing_acknowledged_is_lost(tmp_path: Path) -> None:
    """When the leader stops abruptly under load, another is elected and every reported outcome holds."""
    async with cluster(tmp_path, RaftSettings()) as masters:
        leader = await masters.leader()
        acknowledged: list[str] = []
        denied: list[str] = []
        is_over = False

        async def write(client: int) -> None:
            number = 0
            while not is_over:
                number += 1
                cause = f"{client}-{number}"
                node = random.choice(list(masters.nodes.values()))
                try:
                    await node.propose(command(cause), 3.0)
                    acknowledged.append(cause)
                except CoordinatorError as error:
                    if error.DEFINITE:
                        denied.append(cause)

        clients = [asyncio.create_task(write(client)) for client in range(20)]
        await until(lambda: len(acknowledged) > 200)
        await masters.stop(leader.self_id)
        await until(lambda: any(node.is_leader for node in masters.nodes.values()))
        count = len(acknowledged)
        await until(lambda: len(acknowledged) > count + 200)
        is_over = True
        await asyncio.gather(*clients)
        await masters.start(leader.self_id)
        await masters.leader()
        await masters.agree()
        found = applied(masters.nodes[leader.self_id].state)
        assert set(acknowledged) <= set(found)
        assert not set(denied) & set(found)
        assert len(found) == len(set(found))


async def test_leadership_is_reported_after_catching_up(tmp_path: Path) -> None:
    """Listeners are notified of a new leader once, after it has applied every acknowledged command."""
    async with cluster(tmp_path) as masters:
        leader = await masters.leader()
        term = leader.term
        heard: list[tuple[str, bool, int, int]] = []
        for id, node in masters.nodes.items():
            node.on_leadership(
                lambda leads, term, id=id, node=node: heard.append((id, leads, term, len(applied(node.state))))  # type: ignore[misc]
            )
        await asyncio.gather(*(leader.propose(command(f"c{number}")) for number in range(100)))
        await masters.stop(leader.self_id)
        new = await masters.leader()
        assert heard == [(leader.self_id, False, term, 100), (new.self_id, True, new.term, 100)]


async def test_far_behind_master_gets_a_snapshot(tmp_path: Path) -> None:
    """Snapshots and log compaction happen under load, and a master that is far behind catches up from a snapshot."""
    async with cluster(tmp_path, replace(RELAXED_RAFT, snapshot_entries=100)) as masters:
        leader = await masters.leader()
        away = (await masters.followers())[0].self_id
        await masters.stop(away)
        for burst in range(10):
            await asyncio.gather(*(leader.propose(command(f"{burst}-{number}")) for number in range(50)))
        await until(lambda: leader.status().log_entries < 200)
        node = masters.nodes[away] = masters.make(away)
        transitions: list[Transition] = []
        node.on_transition(transitions.append)
        await node.start()
        await until(lambda: node.is_ready and len(applied(node.state)) == 500)
        assert len(transitions) < 250
        assert transitions[0].changes == ()
        assert (tmp_path / away / "snapshot").exists()
        await masters.agree()


async def test_proposals_fail_without_a_quorum(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without a quorum, a proposal fails indefinitely (TimedOut), and definitely (NoLeader) after the step-down."""
    monkeypatch.setattr(engine, "QUORUM_TIMEOUT_S_MIN", 0)
    async with cluster(tmp_path, RaftSettings()) as masters:
        leader = await masters.leader()
        await masters.stop(*(node.self_id for node in await masters.followers()))
        with pytest.raises(TimedOut):
            await leader.propose(command("into the void"), 0.2)
        await until(lambda: not leader.is_leader)
        with pytest.raises(NoLeader):
            await leader.propose(command("nobody"), 0.2)
        with pytest.raises(TimedOut):
            await leader.barrier(0.2)


async def test_stop_fails_pending_proposals_with_outcome_unknown(tmp_path: Path) -> None:
    """When a master stops, its pending proposals fail immediately with OutcomeUnknown."""
    async with cluster(tmp_path) as masters:
        leader = await masters.leader()
        await masters.stop(*(node.self_id for node in await masters.followers()))
        waiting = asyncio.create_task(leader.propose(command("pending")))
        await asyncio.sleep(0)
        await leader.stop()
        await leader.stop()
        with pytest.raises(OutcomeUnknown):
            await waiting
        with pytest.raises(NoLeader):
            await leader.propose(command("late"), 0.0)


async def test_proposals_over_the_limits_fail_definitely(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Oversized commands and proposals beyond the limit are refused before anything is sent."""
    monkeypatch.setattr(proposals, "PROPOSALS_MAX", 5)
    async with cluster(tmp_path) as masters:
        leader = await masters.leader()
        with pytest.raises(InvalidRequest, match="at most 1048576"):
            await leader.propose(command("x" * (1 << 20)))
        outcomes = await asyncio.gather(
            *(leader.propose(command(f"c{number}")) for number in range(8)), return_exceptions=True
        )
        assert sum(isinstance(outcome, Overloaded) for outcome in outcomes) == 3
        assert len(applied(leader.state)) == 5


async def test_corrupt_snapshot_refuses_to_start(tmp_path: Path) -> None:
    """A master with a corrupt snapshot names the file and refuses to start, instead of starting empty."""
    async with cluster(tmp_path) as masters:
        leader = await masters.leader()
        await leader.propose(command("kept"))
        force_snapshot(leader)
        snapshot = tmp_path / leader.self_id / "snapshot"
        await until(snapshot.exists)
        await masters.stop(leader.self_id)
        content = bytearray(snapshot.read_bytes())
        content[-2] ^= 1
        snapshot.write_bytes(bytes(content))
        with pytest.raises(CorruptData, match="snapshot, offset 20: checksum mismatch"):
            await masters.make(leader.self_id).start()


async def test_state_machine_exception_stops_the_master(tmp_path: Path) -> None:
    """An exception in the state machine stops the master and names the entry, instead of being retried forever."""
    async with cluster(tmp_path) as masters:
        leader = await masters.leader()
        with pytest.raises(OutcomeUnknown):
            await leader.propose(command(POISON))
        with pytest.raises(ApplyFailed, match="log entry"):
            await leader.fatal
        assert leader.status().role == "stopped"


@pytest.mark.skipif(not Path("/proc/self/mem").exists(), reason="needs Linux' /proc")
async def test_an_io_error_stops_one_master_and_loses_nothing(tmp_path: Path) -> None:
    """When the leader's disk fails, it stops with an error and acknowledges nothing more. The others continue."""
    async with cluster(tmp_path) as masters:
        leader = await masters.leader()
        await leader.propose(command("before"))
        assert leader._components is not None
        # Nothing is mapped at address 0, so a write there fails with EIO.
        failing = os.open("/proc/self/mem", os.O_RDWR)
        os.dup2(failing, leader._components.raft_log._descriptor)
        os.close(failing)
        with pytest.raises(OutcomeUnknown):
            await leader.propose(command("doubtful"))
        with pytest.raises(DiskFailed, match=r"Input/output error; acknowledged writes are safe; .* repair the disk"):
            await leader.fatal
        assert leader.status().role == "stopped"
        await masters.stop(leader.self_id)
        other = await masters.leader()
        await other.propose(command("after"))
        await masters.start(leader.self_id)
        await masters.agree()
        found = applied(other.state)
        assert [cause for cause in found if cause != "doubtful"] == ["before", "after"]


async def connect(masters_address: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Open a connection to a peer port."""
    host, port = masters_address.rsplit(":", 1)
    return await asyncio.open_connection(host, int(port))


async def until_cut(reader: asyncio.StreamReader) -> None:
    """Read until the other side closes the connection."""
    async with asyncio.timeout(WAIT_S):
        with contextlib.suppress(ConnectionError):
            await reader.read()


def hello(from_id: str = "m2", to_id: str = "m1", cluster_name: str = CLUSTER_NAME, version: int = 1) -> bytes:
    """Return an encoded hello frame."""
    return pack(
        peer_pb2.PeerFrame(
            hello=peer_pb2.PeerHello(
                protocol_version=version, from_id=from_id, to_id=to_id, cluster_name=cluster_name, incarnation="x"
            )
        )
    )


BEFORE_HELLO = {
    "http": b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
    "zeros": bytes(100),
    "huge": (FRAME_BYTES_MAX).to_bytes(4, "big"),
    "random": random.Random(1).randbytes(5_000),
    "other cluster": hello(cluster_name="other"),
    "other version": hello(version=2),
    "stranger": hello(from_id="m9"),
    "itself": hello(from_id="m1"),
    "wrong door": hello(to_id="m3"),
    "no hello": pack(peer_pb2.PeerFrame(timeout_now=peer_pb2.TimeoutNow(term=10**9))),
}
AFTER_HELLO = {
    "rubbish": (3).to_bytes(4, "big") + b"\xff\xff\xff",
    "second hello": hello(),
    "huge": (FRAME_BYTES_MAX + 1).to_bytes(4, "big"),
    "pickle": pack(peer_pb2.PeerFrame(apply_command=peer_pb2.ApplyCommand(command=b"\x02\x80\x04.", request_id=1))),
    "gap": pack(
        peer_pb2.PeerFrame(
            append_entries=peer_pb2.AppendEntries(
                term=10**6,
                previous_log_index=1,
                entries=[peer_pb2.LogEntry(index=9, term=1, command=b"\x01")],
            )
        )
    ),
}


async def test_silent_master_is_disconnected(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """A peer that goes silent after its hello is disconnected within two election timeouts."""
    async with cluster(tmp_path, RaftSettings()) as masters:
        await masters.leader()
        await masters.stop("m2")
        reader, writer = await connect(masters.masters[0].peer_address)
        writer.write(hello())
        await until(lambda: "m2" in masters.nodes["m1"].status().connected_peers)
        await until_cut(reader)
        writer.close()
        assert "nothing received for 1.2 s" in caplog.text


async def test_an_abandoned_connection_is_not_used(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the hello and the accept timeout coincide, as after a process pause, no dead connection stays registered."""
    async with cluster(tmp_path) as masters:
        await masters.leader()
        await masters.stop("m2")
        loop = asyncio.get_running_loop()
        accept = loop.connect_accepted_socket
        given_up = asyncio.Event()

        async def late(*arguments: Any, **named: Any) -> None:
            await accept(*arguments, **named)
            await until(lambda: "m2" in masters.nodes["m1"].status().connected_peers)
            given_up.set()
            raise TimeoutError

        monkeypatch.setattr(loop, "connect_accepted_socket", late)
        reader, writer = await connect(masters.masters[0].peer_address)
        writer.write(hello())
        await given_up.wait()
        await until_cut(reader)
        writer.close()
        assert "m2" not in masters.nodes["m1"].status().connected_peers


async def test_master_of_another_cluster_cannot_connect(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """A master configured with another cluster name is logged and cannot connect to its peers."""
    async with cluster(tmp_path) as masters:
        await masters.leader()
        await masters.stop("m3")
        stranger = masters.nodes["m3"] = masters.make("m3", cluster_name="other")
        stranger._directory = tmp_path / "other"
        await stranger.start()
        await until(lambda: "peer belongs to cluster 'other', expected 'test'" in caplog.text)
        assert stranger.status().connected_peers == ()
        await masters.nodes["m1"].propose(command("two are enough"))


async def test_invalid_configuration_fails_before_startup(tmp_path: Path) -> None:
    """An unknown id and an address without a port fail before startup."""
    async with cluster(tmp_path) as masters:
        masters.clocks["m9"] = masters.clocks["m1"]
        with pytest.raises(ConfigError, match="'m9' is not among the masters m1, m2, m3"):
            masters.make("m9")
        masters.masters = (replace(masters.masters[0], peer_address="nowhere"),)
        with pytest.raises(ConfigError, match="invalid address 'nowhere'; write host:port"):
            masters.make("m1")
