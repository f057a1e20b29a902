"""The local Consul server's settings suit the installed version."""

import json
import sys

import pytest

from coordinator.local.consul_agent import ConsulAgent, unused_ports
from coordinator.local.errors import LocalError

# The tests' real Consul is older than both the age limit and the port.
CURRENT_CONSUL = """#!/bin/sh
[ "$1" = version ] && echo "Consul v2.1.1" && exit
echo "error: started with $(ls "$(dirname "$0")/data")"
"""


@pytest.mark.parametrize(
    ("version", "has_port"), [("1.8.7", False), ("v1.13.9", False), ("v1.14.0", True), ("v2.0.3+ent", True)]
)
def test_only_a_version_that_has_the_grpc_tls_port_gets_its_key(version, has_port):
    """An earlier one would reject the configuration."""
    output = f"Consul {version}\nProtocol 2 spoken by default, understands 2 to 3\n"
    assert ("grpc_tls" in unused_ports(output)) is has_port


@pytest.mark.skipif(sys.platform == "win32", reason="runs a shell script")
def test_a_current_server_starts_without_its_last_seen_time_or_a_fixed_port(tmp_path):
    """The rest of its data stays."""
    binary = tmp_path / "consul"
    binary.write_text(CURRENT_CONSUL)
    binary.chmod(0o700)
    (tmp_path / "data" / "raft").mkdir(parents=True)
    (tmp_path / "data" / "server_metadata.json").write_text('{"last_seen_unix": 1}')
    agent = ConsulAgent(tmp_path, binary=binary)
    with pytest.raises(LocalError, match="started with raft;"):
        agent.start()
    assert json.loads(agent.config.read_text())["ports"]["grpc_tls"] == -1
