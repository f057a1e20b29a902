"""The commands of scripts about masters and shards, on the simulation of cluster/world.py.

The output has the changes of the protocol's state, but no messages or timestamps, which any tuning would change. The
simulation's invariants are checked at every step, as in a seeded run.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from coordinator.api.v1 import command_pb2, state_pb2, types_pb2
from coordinator.common.config.settings import SessionSettings
from coordinator.common.model import MovePhase, key_hash
from coordinator.common.model.errors import CoordinatorError
from coordinator.core.machine.state import State, Transition
from coordinator.core.raft import RaftNode
from tests.sim.cluster.clients import Table
from tests.sim.cluster.faults import TIMES, Plan
from tests.sim.cluster.hooks import simulated_workers
from tests.sim.cluster.master import Master
from tests.sim.cluster.transports import decode_error
from tests.sim.cluster.world import World
from tests.sim.raft import faults as master_faults
from tests.sim.raft.world import _simulated
from tests.sim.replica import faults as worker_faults
from tests.sim.replica.store import KEY
from tests.sim.scripted.script import Interpreter
from worker_agent.cluster.replication.core import Protections
from worker_agent.cluster.state.routing import ShardHint

SEED = 1
WORKERS_MAX = 4
WAIT_S_MAX = 60.0
REQUEST_S = 1.0
"""The deadline of a script's reads, writes and proposals."""
QUIET_S = 3.0
"""How long the log must not grow before a cluster counts as settled."""
COOLDOWN_S = 3_600.0
"""Keeps the balancer from undoing a script's move."""


class _Master(Master):
    """A master that tells its world of each entry that it applies."""

    def _make_node(self) -> RaftNode:
        node = super()._make_node()
        assert isinstance(self.world, _World)
        node.on_transition(self.world.keep_records)
        return node


class _World(World):
    master_type = _Master

    def __init__(self, plan: Plan) -> None:
        super().__init__(SEED, plan, Protections())
        placement = replace(self.config.placement, move_cooldown_s=COOLDOWN_S)
        self.config = replace(self.config, placement=placement, session=SessionSettings())
        self.new_records: list[str] = []
        self.state = State()
        """The state after the last entry that any master has applied."""

    def keep_records(self, transition: Transition) -> None:
        if transition.state.index > self.state.index:
            self.state = transition.state
            self.new_records += [f"{each.kind} {each.subject}: {each.message}" for each in transition.records]


class ClusterScript(Interpreter):
    """Three masters, up to four workers, and one client."""

    _world: _World
    _roles: dict[str, str]
    _serving: set[tuple[str, int]]
    _requests = 0

    # Nodes and links

    def do_cluster(self, *, workers: str = "0", shards: str = "1", replicas: str = "2") -> None:
        """Start a cluster whose leader is m1, and show its shards."""
        plan = Plan(
            masters=master_faults.Plan(clients=0, drift=0.0),
            workers=worker_faults.Plan(workers=WORKERS_MAX, replicas=int(replicas), drift=0.0, times=TIMES),
            shards=int(shards),
        )
        world = self._world = _World(plan)
        self.stack.enter_context(_simulated(world))
        self.stack.enter_context(simulated_workers(world.workers))
        self._roles = {}
        self._serving = set()
        for master in world.masters.values():
            master.start()
        self._until(lambda: world.state.cluster_id, "the cluster is bootstrapped")
        self._pass(1.0)
        self._leader().enqueue(lambda leader: leader.hand_over("m1"))
        self._until(lambda: world.leader() is world.masters["m1"], "m1 leads")
        for name in world.workers.names[: int(workers)]:
            self.do_start(name)
        if int(workers):
            self.do_settle()
        self._pass(1.0)
        self.forget_output()
        if int(workers):
            self.do_shards()
        else:
            self.do_masters()

    def do_start(self, name: str) -> None:
        """Start a master or a worker on whatever its disk holds."""
        world = self._world
        (world.masters.get(name) or world.workers.workers[name]).start()

    def do_kill(self, *names: str) -> None:
        """Cut the power of masters or workers. Their peers are not told, and writes that were not synced are lost."""
        for name in names:
            if name in self._world.masters:
                self._world.masters[name].end(is_power_cut=True, why="the script says so")
            else:
                self._world.workers.workers[name].crash(is_silent=True)

    def do_cut(self, name: str, *others: str) -> None:
        """Block the links between one node and others, in both directions."""
        directions = {(name, other) for other in others} | {(other, name) for other in others}
        self._world.network.open_holes(directions)
        self._world.net.open_holes(directions, math.inf)

    def do_heal(self) -> None:
        """Unblock all links."""
        self._world.network.close_holes(set(self._world.network.holes))
        self._world.net.close_holes(set(self._world.net.holes))

    # Time

    def do_wait(self, seconds: str) -> None:
        """Let time pass."""
        self._pass(float(seconds))

    def do_until_move(self, phase: str) -> None:
        """Let time pass until the running move has reached a phase."""
        wanted = MovePhase[phase.upper()]
        self._until(lambda: any(move.phase is wanted for move in self._world.state.moves.values()), f"phase {phase}")

    def do_until_no_move(self) -> None:
        """Let time pass until the running moves have ended."""
        self._until(lambda: not self._world.state.moves, "the moves end")

    def do_settle(self) -> None:
        """Let time pass until every shard has had its replicas and a serving primary for a while, and nothing moves."""
        world = self._world
        last_change_s = world.now_s
        index = world.state.index

        def is_settled() -> bool:
            nonlocal last_change_s, index
            if world.state.index != index:
                index = world.state.index
                last_change_s = world.now_s
            is_quiet = world.now_s - last_change_s > QUIET_S
            return is_quiet and not world.state.moves and all(map(world._is_shard_whole, world.state.shards.values()))

        self._until(is_settled, "the cluster settles")

    # Requests

    def do_propose(self, *, on: str) -> None:
        """Ask a master to commit an entry that changes nothing."""
        self._submit(self._world.masters[on], barrier=command_pb2.Barrier())

    def do_move(self, shard: str, source: str, target: str) -> None:
        """Move a shard's replica, as `clusterctl shards move` does."""
        move = command_pb2.StartMove(
            shard_id=int(shard),
            source=source,
            target=target,
            kind=types_pb2.MOVE_KIND_BALANCE,
            reason="requested",
            expected_epoch=self._world.state.shards[int(shard)].epoch,
        )
        self._submit(self._leader(), start_move=move)

    def do_abort(self, move: str) -> None:
        """Abort a move."""
        self._submit(self._leader(), abort_move=command_pb2.AbortMove(move_id=int(move), reason="requested"))

    def do_split(self, shard: str) -> None:
        """Split a shard in the middle of its range."""
        self._submit(self._leader(), split_shard=command_pb2.SplitShard(shard_id=int(shard), reason="requested"))

    def do_write(self, user: str, value: str, *, on: str = "") -> None:
        """Write a user's value, on the primary that the masters know unless a worker is named."""
        self._requests += 1
        mutation = state_pb2.Mutation(key=KEY, put=value.encode())
        write = state_pb2.WriteRequest(user=user, mutations=[mutation], request_id=f"request-{self._requests}")
        if self._ask(user, state_pb2.Operation(write=write), on):
            self.say("ok")

    def do_read(self, user: str, *, on: str = "") -> None:
        """Read a user's value."""
        outcome = self._ask(user, state_pb2.Operation(read=state_pb2.ReadRequest(user=user, keys=[KEY])), on)
        if outcome:
            self.say(outcome.read.items[0].value.decode() if outcome.read.items else "nothing")

    # Inspection

    def do_masters(self) -> None:
        """Show each master's role, and how much of the newest log it lacks."""
        running = {name: master for name, master in self._world.masters.items() if master.consensus}
        last_index = max(master.raft_log[-1][1] for master in running.values())
        for name, master in running.items():
            missing = last_index - master.raft_log[-1][1]
            self.say(f"{name}: {_role_of(master)}" + (f", entries behind: {missing}" if missing else ""))

    def do_shards(self) -> None:
        """Show the masters' shard map."""
        for shard in sorted(self._world.state.shards.values(), key=lambda shard: shard.lo):
            joining = f", joining {' '.join(shard.joining)}" if shard.joining else ""
            replicas = f"primary {shard.primary}, in sync {' '.join(shard.in_sync)}{joining}"
            self.say(f"shard {shard.id}: epoch {shard.epoch}, {replicas}")

    # Running the simulation

    def _leader(self) -> Master:
        leader = self._world.leader()
        assert isinstance(leader, Master), "there is no leader"
        return leader

    def _submit(self, master: Master, **operation: Any) -> None:
        command = command_pb2.Command(cause="script", **operation)
        answers: list[command_pb2.CommandResult | CoordinatorError | None] = []

        def answered(result: command_pb2.CommandResult | None, error: CoordinatorError | None) -> None:
            answers.append(error or result)

        master.enqueue(lambda _: master.propose(command, answered, REQUEST_S))
        self._until(lambda: answers, "the master answers")
        (answer,) = answers
        assert answer is not None
        if isinstance(answer, CoordinatorError):
            self._say_error(answer)
        elif answer.HasField("refusal"):
            self.say(f"refused: {answer.refusal.message}")
        else:
            self.say("committed")

    def _ask(self, user: str, operation: state_pb2.Operation, name: str) -> state_pb2.OperationOutcome | None:
        """Send one request without retries, and return its outcome unless it has failed."""
        shard = Table(self._world.state).locate(key_hash(user))
        assert shard is not None
        outcomes: list[state_pb2.OperationOutcome] = []
        hint = ShardHint() if name else ShardHint(shard.id, shard.epoch)
        self._world.workers.workers[name or shard.primary].ask(operation, REQUEST_S, hint, outcomes.append)
        self._pass(2 * REQUEST_S, lambda: outcomes)
        if not outcomes:
            self.say("no answer")
            return None
        error = decode_error(outcomes[0])
        if error:
            self._say_error(error)
            return None
        return outcomes[0]

    def _say_error(self, error: CoordinatorError) -> None:
        self.say(f"failed with {type(error).__name__}: {'nothing has changed' if error.DEFINITE else 'it may apply'}")

    def _until(self, condition: Callable[[], object], what: str) -> None:
        assert self._pass(WAIT_S_MAX, condition), f"not within {WAIT_S_MAX:g} s: {what}\n{self._world._show()}"

    def _pass(self, seconds: float, condition: Callable[[], object] = bool) -> bool:
        """Run the simulation for some time or until the condition holds, and report what each step changes."""

        def after_step() -> object:
            self._report_changes()
            return condition()

        return self._world.run_until(self._world.now_s + seconds, after_step)

    def _report_changes(self) -> None:
        world = self._world
        for name, master in world.masters.items():
            role = _role_of(master)
            if role and role != self._roles.get(name):
                self.say(f"{name}: {role}")
            self._roles[name] = role
        for record in world.new_records:
            self.say(f"log: {record}")
        world.new_records.clear()
        running = {name: worker for name, worker in world.workers.workers.items() if worker.is_up}
        serving = {
            (name, shard_id)
            for name, worker in running.items()
            for shard_id in {*world.state.shards, *(shard_id for _, shard_id in self._serving)}
            if (hosted := worker.shard(shard_id)) and hosted.may_read()
        }
        for name, shard_id in sorted(self._serving - serving):
            if name in running:
                self.say(f"{name}: stops serving shard {shard_id}")
        for name, shard_id in sorted(serving - self._serving):
            self.say(f"{name}: serves shard {shard_id}")
        self._serving = serving


def _role_of(master: Master) -> str:
    """Return a master's role and term, or "" while it is down."""
    consensus = master.consensus
    return f"{consensus.role} in term {consensus.term}" if consensus else ""
