"""Drive the replicated state machine, numbering the entries and checking every invariant after each one."""

from __future__ import annotations

from coordinator.api.v1 import command_pb2, types_pb2
from coordinator.common.model import Shard, WallMs
from coordinator.core.machine.machine import apply
from coordinator.core.machine.state import State, Transition
from coordinator.core.machine.validate import validate, validate_step
from coordinator.features.cron.machine.launches import AHEAD_MS_MAX

START_MS = WallMs(1_700_000_000_000)


def late_enough(command: command_pb2.Command, time_ms: WallMs) -> WallMs:
    """Return `time_ms`, advanced if necessary until the command may decide its scheduled time."""
    decided_ms = command.commit_launch.scheduled_at_unix_ms or command.record_no_launch.scheduled_at_unix_ms
    if command.commit_launch.trigger == types_pb2.LAUNCH_TRIGGER_MANUAL:
        return time_ms
    return WallMs(max(time_ms, decided_ms - AHEAD_MS_MAX))


class MachineDriver:
    """One master's state machine. `run` takes the fields of Command.

    Each entry advances time by a second, or further if it decides a scheduled time that is far ahead.
    """

    def __init__(self) -> None:
        self.state = State()
        self.time_ms = START_MS

    def run(self, request_id: str = "", cause: str = "test", **operation: object) -> Transition:
        """Apply one command and check the invariants."""
        command = command_pb2.Command(request_id=request_id, cause=cause, **operation)  # type: ignore[arg-type]
        self.time_ms = late_enough(command, WallMs(self.time_ms + 1_000))
        transition = apply(self.state, command, self.state.index + 1, self.time_ms)
        validate(transition.state)
        validate_step(self.state, transition.state)
        self.state = transition.state
        return transition

    def accept(self, **operation: object) -> Transition:
        """Apply one command and assert that it is accepted."""
        transition = self.run(**operation)  # type: ignore[arg-type]
        assert transition.result.WhichOneof("outcome") == "applied", transition.result
        return transition

    def refuse(self, **operation: object) -> command_pb2.Refusal:
        """Apply one command and assert that it is refused, changing only the index and time."""
        before = self.state
        transition = self.run(**operation)  # type: ignore[arg-type]
        assert transition.result.WhichOneof("outcome") == "refusal", transition.result
        assert transition.changes == ()
        assert (before.shards, before.nodes, before.moves, before.tables) == (
            self.state.shards,
            self.state.nodes,
            self.state.moves,
            self.state.tables,
        )
        return transition.result.refusal

    def bootstrap(self, shards: int = 4, replicas: int = 2) -> None:
        """Bootstrap the cluster."""
        settings = types_pb2.Settings(replicas=replicas)
        self.accept(bootstrap_cluster=command_pb2.BootstrapCluster(cluster_id="c1", shards=shards, settings=settings))

    def add_worker(self, name: str, incarnation: str = "1", zone: str = "", weight: float = 1.0) -> None:
        """Register and activate a worker."""
        node = types_pb2.Node(id=name, incarnation=incarnation, zone=zone, weight=weight, grpc_address=f"{name}:1")
        self.accept(register_node=command_pb2.RegisterNode(node=node))
        self.accept(activate_node=command_pb2.ActivateNode(node_id=name, incarnation=incarnation))

    def assign(self, shard_id: int, *replicas: str, is_initialized: bool = True) -> None:
        """Assign a shard's initial replicas, primary first, and by default mark the shard initialized."""
        assignment = command_pb2.AssignShards.Assignment(shard_id=shard_id, replicas=replicas)
        self.accept(assign_shards=command_pb2.AssignShards(assignments=[assignment]))
        if is_initialized:
            self.form(shard_id)

    def form(self, *shard_ids: int) -> None:
        """Mark shards as initialized, meaning that every replica has created its store."""
        initialized = [
            command_pb2.InitializeShards.Initialized(shard_id=shard_id, epoch=self.shard(shard_id).epoch)
            for shard_id in shard_ids
        ]
        self.accept(initialize_shards=command_pb2.InitializeShards(shards=initialized))

    def finish_split_merge(self, move_id: int) -> tuple[int, ...]:
        """Finish a split or merge as if its shards were sealed. Return the IDs of the new shards."""
        epochs = [self.shard(shard_id).epoch for shard_id in self.state.moves[move_id].shard_ids]
        self.accept(finish_split_merge=command_pb2.FinishSplitMerge(move_id=move_id, expected_epochs=epochs))
        return self.state.ended_moves[move_id].created_shard_ids

    def start_move(self, shard_id: int, source: str, target: str, kind: types_pb2.MoveKind.ValueType) -> int:
        """Start a move at the shard's current epoch and return its ID."""
        command = command_pb2.StartMove(
            shard_id=shard_id,
            source=source,
            target=target,
            kind=kind,
            reason="test",
            expected_epoch=self.shard(shard_id).epoch,
        )
        return self.accept(start_move=command).result.applied.created_ids[0]

    def shard(self, shard_id: int) -> Shard:
        """Return the shard's current record."""
        return self.state.shards[shard_id]
