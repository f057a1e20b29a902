"""Which changes make a worker fetch the shard map."""

from dataclasses import replace

import pytest

from coordinator.common.model import Node, Shard
from coordinator.common.rpc.digests import SHARD_MAP, SHARD_WORKERS
from coordinator.core.machine.persistent_map import Map
from coordinator.core.machine.shard_index import build_index
from coordinator.core.machine.state import State
from coordinator.server.map_digests import ShardMapDigests

NODES = Map({name: Node(id=name, grpc_address=f"{name}:1") for name in ("w1", "w2", "w3")})
SHARD = Shard(id=1, lo=0, hi=1 << 64, epoch=1, primary="w1", in_sync=("w1", "w2"), is_initialized=True)
SHARDS = Map({1: SHARD})
BEFORE = State(index=5, nodes=NODES, shards=SHARDS, shard_index=build_index([SHARD]))


def with_shard(shard: Shard) -> State:
    return replace(BEFORE, index=6, shards=Map({1: shard}), shard_index=build_index([shard]))


def with_address(node_id: str) -> State:
    return replace(BEFORE, index=6, nodes=NODES.set(node_id, Node(id=node_id, grpc_address="elsewhere:1")))


@pytest.mark.parametrize(
    ("after", "changed"),
    [
        (replace(BEFORE, index=6), set()),
        (with_shard(replace(SHARD, primary="w2")), {SHARD_MAP}),
        (with_shard(replace(SHARD, joining=("w3",))), {SHARD_MAP, SHARD_WORKERS}),
        (with_shard(replace(SHARD, in_sync=("w1",), absent=("w2",))), {SHARD_MAP, SHARD_WORKERS}),
        (with_address("w2"), {SHARD_WORKERS}),
        (with_address("w3"), set()),
    ],
)
def test_a_digest_changes_only_with_what_it_covers(after: State, changed: set[str]) -> None:
    digests = ShardMapDigests()
    assert digests.read(BEFORE) == {SHARD_MAP: (5).to_bytes(8), SHARD_WORKERS: (5).to_bytes(8)}
    assert {name for name, digest in digests.read(after).items() if digest == (6).to_bytes(8)} == changed
