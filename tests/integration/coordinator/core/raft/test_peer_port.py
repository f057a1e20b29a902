"""Invalid input on the peer port of three masters that run in this process."""

from __future__ import annotations

import logging
from pathlib import Path

import pytest

from coordinator.common.model.errors import ConfigError
from tests.integration.coordinator.core.raft.test_raft_cluster import (
    AFTER_HELLO,
    BEFORE_HELLO,
    connect,
    hello,
    until_cut,
)
from tests.support.raft.cluster import RaftCluster
from tests.support.raft.machine import command

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest.mark.parametrize("content", [*BEFORE_HELLO.values(), *(hello() + data for data in AFTER_HELLO.values())],
                         ids=[*BEFORE_HELLO, *(f"then {name}" for name in AFTER_HELLO)])  # fmt: skip
async def test_hostile_bytes_close_the_connection(
    masters: RaftCluster, content: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    """Invalid input on the peer port closes the connection and logs one line. The cluster keeps working."""
    await masters.leader()
    caplog.set_level(logging.WARNING)
    caplog.clear()
    reader, writer = await connect(masters.masters[0].peer_address)
    writer.write(content)
    await until_cut(reader)
    writer.close()
    assert sum("m1: closed the connection" in line for line in caplog.messages) == 1
    await masters.leader()
    await masters.nodes["m1"].propose(command("still here"))


async def test_silent_client_is_disconnected(masters: RaftCluster) -> None:
    """A client that connects and sends nothing is disconnected."""
    reader, writer = await connect(masters.masters[0].peer_address)
    await until_cut(reader)
    writer.close()


async def test_port_in_use_error_names_the_address(masters: RaftCluster, tmp_path: Path) -> None:
    """A peer port in use raises a ConfigError that names the address, and no file is created."""
    second = masters.make("m1")
    second._directory = tmp_path / "second"
    with pytest.raises(ConfigError, match=r"peer port 127.0.0.1:\d+ of master m1 cannot be used"):
        await second.start()
    assert not (tmp_path / "second").exists()
