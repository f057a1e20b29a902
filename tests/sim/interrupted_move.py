"""A replica move in the simulated cluster that can be interrupted at any one step.

This is the world of cluster/world.py without random faults. Three masters run the real consensus, state machine and
controllers. There are four real workers: A is the primary, R the second replica, and B the target. The `Shape` of the
move selects what moves and why.

A step is a message about the move, between two workers or between a worker and the leader, or a commit that changes the
move or its shard. Messages between masters do not count: they are the same for every command, and raft/faults.py
interrupts them everywhere.

A `Cut` interrupts one step. A message is lost with its stream; a commit is applied but not yet announced. At the same
moment one or two victims (workers or the leader) crash, and restart later. A cut without victims loses nothing:
instead, an operator aborts the move.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, assert_never

from coordinator.api.v1 import command_pb2, session_pb2, types_pb2
from coordinator.common.model import Move, MoveKind, MovePhase, Shard
from coordinator.common.model.codec import settings_to_proto
from coordinator.core.machine.state import State
from tests.sim.cluster.faults import TIMES, Plan
from tests.sim.cluster.world import RESTORED_S_MAX, World
from tests.sim.raft import faults
from tests.sim.raft.world import LIVE_S_MAX
from tests.sim.replica import faults as replica_faults
from tests.sim.replica import world as replica_world
from tests.sim.replica.net import Item, Stream
from worker_agent.cluster.replication.core import Protections

if TYPE_CHECKING:
    from tests.sim.cluster.net import SessionStream

PLAN = Plan(
    masters=faults.Plan(masters=3, clients=0, drift=0.02),
    workers=replica_faults.Plan(workers=4, replicas=2, clients=3, think_s=0.02, drift=0.02, times=TIMES),
    shards=4,
    users=6,
)
"""The fewest shards that give every worker some, with constant writes to the shard that moves."""
WATCH_S = 0.001
MOVED_S_MAX = 5.0
"""Time limit for an uninterrupted move."""


class Shape(enum.Enum):
    """Kinds of moves that differ in their messages, their commits, or the effects of a rollback."""

    PRIMARY = "a primary's"
    """From A to B, for balance."""
    SECONDARY = "a secondary's"
    """From R to B, for balance. There is no handoff."""
    REPAIR = "a repair"
    """B replaces R, which was dropped from the shard. Nothing is removed."""
    TRANSFER = "a transfer"
    """B is the second replica and becomes primary. Nothing is copied or removed."""
    DRAIN = "a drain"
    """The primary moves from A to B to drain A. Whatever the outcome of the move, A ends up empty."""


@dataclass(frozen=True, slots=True)
class Cut:
    """At step `number`, crash the victims ("A", "B", "R", "leader") for `away_s`. Without victims, abort the move."""

    number: int
    victims: tuple[str, ...]
    away_s: float


class MovingWorld(World):
    """A cluster run with one move."""

    def __init__(self, cut: Cut | None, seed: int, shape: Shape) -> None:
        super().__init__(seed, PLAN, Protections())
        self.cut = cut
        self.shape = shape
        self.steps: list[str] = []
        """Messages and commits of the move, in order."""
        self.is_cut = False
        self.paused_s = 0.0
        """How long the shard was unavailable during the move."""
        self._shard_id = self._move_id = 0
        self._letters: dict[str, str] = {}
        """The letter of each worker that takes part in the move."""
        self._mute: set[str] = set()
        self._reports: dict[str, session_pb2.ReplicaReport] = {}

    # Steps

    @property
    def move(self) -> Move | None:
        """The move, as the most up-to-date master has it."""
        state = self.newest_state()
        return state.moves.get(self._move_id) or state.ended_moves.get(self._move_id)

    def _is_on(self) -> bool:
        move = self.move
        return move is not None and not move.has_ended

    def _step(self, name: str) -> bool:
        """Record a step, and interrupt it if it is the chosen one. Return True if victims crash."""
        self.steps.append(name)
        cut = self.cut
        if cut is None or self.is_cut or len(self.steps) - 1 != cut.number:
            return False
        self.is_cut = True
        if not cut.victims:
            self.note(f"-- at step {cut.number}, {name}, the operator wants the move to be rolled back")
            abort = command_pb2.AbortMove(move_id=self._move_id, reason="the operator wants it")
            command = command_pb2.Command(request_id="abort", abort_move=abort)
            self.after(0.0, lambda: self._propose(command))
            return False
        self.note(f"-- cut at step {cut.number}, {name}; {' and '.join(cut.victims)} crash")
        for worker, letter in self._letters.items():
            if letter in cut.victims:
                self._mute.add(worker)
                self.after(0.0, lambda worker=worker: self._crash(worker, cut.away_s))  # type: ignore[misc]
        if "leader" in cut.victims:
            self._end_leader(cut.away_s)
        return True

    def _crash(self, name: str, away_s: float) -> None:
        worker = self.workers.workers[name]
        worker.crash(is_silent=False)
        self._mute.discard(name)
        self.after(away_s, worker.start)

    def _end_leader(self, away_s: float) -> None:
        leader = self.leader()
        assert leader is not None
        self.after(away_s, lambda: leader.start() if leader.consensus is None else None)
        if self.running is leader:
            # The leader's code is running now. End it before the rest of its turn.
            leader.burn("the cut")
        self.after(0.0, lambda: leader.end(is_power_cut=False, why="the cut"))

    def _listen(self) -> None:
        """Start intercepting messages."""
        self.net.admits = self._admit
        for stream in self.net.sessions:
            self._listen_to_session(stream)
        open_session = self.net.open_session

        def on_open(worker: str, master: str, deliver: Callable[[Any], None]) -> SessionStream:
            stream = open_session(worker, master, deliver)
            self._listen_to_session(stream)
            return stream

        self.net.open_session = on_open  # type: ignore[method-assign]

    def _admit(self, stream: Stream, sender: str, message: Item) -> bool:
        if sender in self._mute:
            return False
        receiver = stream.other if sender == stream.opener else stream.opener
        ends = [self._letters.get(sender), self._letters.get(receiver)]
        is_step = message.shard_id == self._shard_id and all(ends) and self._is_on()
        if is_step and self._step(f"{ends[0]} to {ends[1]}: {message.WhichOneof('message')}"):
            self.net.drop(stream)
            return False
        return True

    def _listen_to_session(self, stream: SessionStream) -> None:
        send = stream.send

        def on_send(sender: str, item: Any) -> None:
            if sender in self._mute:
                return
            name = self._session_step(stream.worker, item) if self._is_on() else ""
            if name and self._step(name):
                stream.break_off()
                return
            send(sender, item)

        stream.send = on_send  # type: ignore[method-assign]

    def _session_step(self, worker: str, item: Any) -> str:
        """Return the step name of a session message, or an empty string if it is unrelated to the move."""
        letter = self._letters.get(worker)
        if letter is None:
            return ""
        if isinstance(item, session_pb2.OpenResponse):
            return f"leader to {letter}: assignment" if item.HasField("assignment") else ""
        if not isinstance(item, session_pb2.OpenRequest):
            return ""
        for report in item.replica_reports.reports:
            if report.shard_id == self._shard_id and report != self._reports.get(worker):
                self._reports[worker] = report
                progress = session_pb2.ReplicaProgress.Name(report.progress).removeprefix("REPLICA_PROGRESS_")
                return f"{letter} to leader: report {progress}{' with B' if report.caught_up else ''}"
        return ""

    def machine_moved(self, state: State) -> None:
        before = self._validated
        super().machine_moved(state)
        if not self._letters or state.index <= before.index:
            return
        places = [(each.moves.get(self._move_id), each.shards.get(self._shard_id)) for each in (before, state)]
        if places[0] == places[1] or (places[0][0] is None and places[1][0] is None):
            return
        move = state.moves.get(self._move_id) or state.ended_moves.get(self._move_id)
        if move is not None:
            self._step(f"commit {move.phase.name.lower()}")

    # Running

    def play(self) -> None:
        """Set up the cluster, run the move, and check all invariants."""
        clients = self._set_up()
        self._pause_balance()
        self.run_until(self.now_s + 0.3)
        leader = self.leader()
        assert leader is not None
        state = self.newest_state()
        shard = next(shard for _, shard in sorted(state.shards.items()) if self._is_written(shard))
        source = shard.primary
        [other] = [name for name in shard.in_sync if name != source]
        target = next(name for name in self.workers.names if name not in shard.in_sync)
        self._shard_id = shard.id
        self._listen()
        self._move_id = state.next_move_id
        if self.shape is Shape.TRANSFER:
            self._letters = {source: "A", other: "B"}
        else:
            self._letters = {source: "A", target: "B", other: "R"}
        self._start(shard, {letter: name for name, letter in self._letters.items()})
        self._watch()
        if self.shape is Shape.DRAIN:
            self._end_drain(source)
        if not self._wait(RESTORED_S_MAX if self.cut is not None else MOVED_S_MAX, self._has_ended_whole):
            raise replica_world.Violation(f"the move goes on, or the cluster is not whole: {self.move} {self._show()}")
        assert self.is_cut == (self.cut is not None), "what should have been cut never came"
        self._hold_to_direction()
        self._end(clients)

    def _start(self, shard: Shard, workers: dict[str, str]) -> None:
        """Propose the move, preceded by the drop or drain that motivates it."""
        source, kind, epoch = "A", MoveKind.BALANCE, shard.epoch
        match self.shape:
            case Shape.PRIMARY:
                pass
            case Shape.SECONDARY:
                source = "R"
            case Shape.REPAIR:
                source, kind, epoch = "", MoveKind.REPAIR, epoch + 1
                drop = command_pb2.DropReplica(shard_id=shard.id, expected_epoch=shard.epoch, node_id=workers["R"])
                self._propose(command_pb2.Command(request_id="drop", drop_replica=drop))
            case Shape.TRANSFER:
                kind = MoveKind.TRANSFER
            case Shape.DRAIN:
                kind = MoveKind.DRAIN
                drain = command_pb2.DrainNode(node_id=workers["A"])
                self._propose(command_pb2.Command(request_id="drain", drain_node=drain))
            case _:
                assert_never(self.shape)
        start = command_pb2.StartMove(
            shard_id=shard.id,
            source=workers.get(source, ""),
            target=workers["B"],
            kind=types_pb2.MoveKind.ValueType(kind.value),
            reason="it is interrupted",
            expected_epoch=epoch,
        )
        self._propose(command_pb2.Command(request_id="move", start_move=start))

    def _end_drain(self, name: str) -> None:
        """Wait until the worker is empty, then undrain it."""

        def is_empty() -> bool:
            state = self.newest_state()
            is_held = any(name in shard.replicas for shard in state.shards.values())
            return state.nodes[name].drain_requested and not is_held and self.leader() is not None

        if not self._wait(RESTORED_S_MAX, is_empty):
            raise replica_world.Violation(f"{name} is not empty: {self.move} {self._show()}")
        undrain = command_pb2.UndrainNode(node_id=name)
        self._propose(command_pb2.Command(request_id="undrain", undrain_node=undrain))

    def _propose(self, command: command_pb2.Command) -> None:
        """Propose a command once. It is urgent like the controllers' commands, so it takes effect at the same step."""
        command.cause = "test"
        leader = self.leader()
        assert leader is not None
        leader.enqueue(lambda master: master.propose(command, lambda *answer: None, is_urgent=True))

    def _pause_balance(self) -> None:
        """Pause rebalancing, so that only repairs start other moves."""
        settings = settings_to_proto(self.newest_state().settings)
        settings.rebalance_paused = True
        change = command_pb2.ChangeSettings(settings=settings)
        self.commit(command_pb2.Command(request_id="pause", cause="test", change_settings=change), LIVE_S_MAX)

    def _is_written(self, shard: Shard) -> bool:
        """Return whether more than one user has written to the shard."""
        return len(self.reader_of(shard).users("", 2)) > 1

    def _has_ended_whole(self) -> bool:
        move = self.move
        return move is not None and move.has_ended and self._is_whole()

    def _watch(self) -> None:
        """Accumulate the time during which no worker serves the shard."""
        hosted = [worker.shard(self._shard_id) for worker in self.workers.workers.values()]
        if not any(each is not None and each.is_serving for each in hosted):
            self.paused_s += WATCH_S
        if self.move is None or self._is_on():
            self.after(WATCH_S, self._watch)

    def _hold_to_direction(self) -> None:
        """Check that only the loss of B undoes a cutover. In that case A, while still in sync, has the better copy."""
        move = self.move
        assert move is not None
        is_b_lost = self.cut is not None and "B" in self.cut.victims
        if "commit removing" in self.steps and move.phase is not MovePhase.DONE and not is_b_lost:
            raise replica_world.Violation(f"after its cutover the move was rolled back: {move}")


def play(seed: int, cut: Cut | None = None, shape: Shape = Shape.PRIMARY) -> MovingWorld:
    """Run one move. Raise AssertionError with the event log on failure."""
    world = MovingWorld(cut, seed, shape)
    try:
        world.run()
    except Exception as error:
        where = f"seed {seed}, {shape.value} move, {cut} at {world.now_s:.4f} s"
        raise AssertionError("\n".join([f"{where}: {type(error).__name__}: {error}", *world.trace])) from error
    return world
