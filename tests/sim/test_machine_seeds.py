"""Masters in separate processes agree on every result and every byte of a snapshot."""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Any

from coordinator.api.v1 import command_pb2, types_pb2
from coordinator.common.model import WallMs
from coordinator.common.model.cluster_version import CLUSTER_VERSION
from coordinator.core.machine.machine import apply
from coordinator.core.machine.snapshot import decode_snapshot, encode_snapshot
from coordinator.core.machine.state import State, Transition
from coordinator.core.machine.validate import validate
from tests.property.test_machine import OPEN, PRESENT, with_epoch
from tests.sim.seeds import assert_decides_everything, digest
from tests.support.drivers.machine import START_MS

WORKERS = [f"w{number}" for number in range(12)]
JOBS = [f"job-{number}" for number in range(12)]
SHARDS = 24
COMMANDS = 2_000
SNAPSHOT_EVERY = 250

Operation = dict[str, Any]
"""The fields of a `Command`."""


def beginning(rng: random.Random, cluster_version: int) -> Iterator[Operation]:
    """Yield the operations that create a cluster."""
    yield {"bootstrap_cluster": {"cluster_id": "c", "shards": SHARDS, "settings": {"replicas": 3}}}
    yield {"set_cluster_version": {"version": cluster_version}}
    for name in WORKERS:
        yield {"register_node": {"node": {"id": name, "incarnation": "1", "weight": 1.0}}}
        yield {"activate_node": {"node_id": name, "incarnation": "1"}}
    for shard_id in range(1, SHARDS + 1):
        yield {"assign_shards": {"assignments": [{"shard_id": shard_id, "replicas": rng.sample(WORKERS, 3)}]}}
        yield {"initialize_shards": {"shards": [{"shard_id": shard_id}]}}


def any_operation(rng: random.Random, state: State) -> Operation:
    """Return an operation that the state will often accept. Many of them scan a map."""
    name, job_id = rng.choice(WORKERS), rng.choice(JOBS)
    worker = {"node_id": name, "incarnation": "1"}
    loss = {"quarantine_workers": 2, "quarantine_window_ms": 60_000}
    shard = state.shards[rng.choice(sorted(state.shards))]
    move = {"move_id": rng.choice(sorted(state.moves) or [0])}
    launch = {"job_id": job_id, "scheduled_at_unix_ms": OPEN, "attempt": PRESENT}
    spec = {"id": job_id, "schedule": "* * * * *", "command": ["true"]}
    moved = {"shard_id": shard.id, "source": rng.choice(shard.in_sync), "target": name, "kind": rng.randint(1, 6)}
    due = {"job_id": job_id, "scheduled_at_unix_ms": state.time_ms // 1_000 * 1_000, "worker": name, "trigger": 1}
    return rng.choice(
        [
            {"register_node": {"node": {"id": name, "incarnation": "1", "weight": 1.0}}},
            {"activate_node": worker},
            {"activate_node": worker},
            {rng.choice(["suspect_node", "expire_node"]): worker | {"loss": loss}},
            {"set_node_slow": worker | {"is_slow": rng.random() < 0.5}},
            {rng.choice(["drain_node", "undrain_node", "undrain_node", "remove_node"]): {"node_id": name}},
            {"start_move": moved},
            {rng.choice(["promote_replica", "cut_over", "remove_replica"]): move},
            {rng.choice(["finish_split_merge", "abort_move"]): move},
            {rng.choice(["split_shard", "release_shard"]): {"shard_id": shard.id}},
            {"merge_shards": {"lower_shard_id": shard.id, "upper_shard_id": shard.id + rng.randint(1, 2)}},
            {"apply_job": {"spec": spec}},
            {rng.choice(["delete_job", "set_job_paused"]): {"job_id": job_id}},
            {"assign_jobs": {"assignments": [{"job_id": job_id, "owner": name}]}},
            {"commit_launch": due},
            {"start_launch": launch},
            {"finish_launch": launch | {"state": types_pb2.LAUNCH_STATE_SUCCEEDED}},
            {"change_settings": {"settings": {"replicas": 3, "cron_paused": rng.random() < 0.2}}},
        ]
    )


def play(seed: int, cluster_version: int = CLUSTER_VERSION) -> Iterator[tuple[command_pb2.Command, Transition]]:
    """Apply a seed's log, and yield each command with its outcome."""
    rng = random.Random(seed)
    first = iter(list(beginning(rng, cluster_version)))
    state = State()
    for index in range(1, COMMANDS + 1):
        operation = next(first, None) or any_operation(rng, state)
        command = with_epoch(state, command_pb2.Command(request_id=f"request-{index}", **operation))
        transition = apply(state, command, index, WallMs(START_MS + index * 700))
        yield command, transition
        state = transition.state


def fingerprint(seed: int) -> str:
    """Return a digest of a seed's results, events and snapshots, and of the order in which readers see the rows."""
    seen = []
    accepted = 0
    for _, transition in play(seed):
        state = transition.state
        accepted += transition.result.HasField("applied")
        seen += [transition.result.SerializeToString(deterministic=True).hex(), repr(transition.records)]
        if state.index % SNAPSHOT_EVERY == 0:
            validate(state)
            snapshot = encode_snapshot(state)
            assert encode_snapshot(decode_snapshot(snapshot)) == snapshot
            maps = [state.nodes, state.shards, state.moves, state.tables, *state.tables.values()]
            seen += [snapshot.hex(), repr([list(rows) for rows in maps])]
    assert accepted > COMMANDS // 3
    return digest(seen)


def test_the_state_machine_is_deterministic() -> None:
    """One log gives the same outcome in two processes, whose hash seeds differ for both Python and rpds."""
    assert_decides_everything(1, fingerprint)
