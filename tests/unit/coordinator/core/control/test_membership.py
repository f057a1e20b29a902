"""The membership controller: sessions, leases, suspicion, admission and departure."""

from __future__ import annotations

import math

import pytest

from coordinator.api.v1 import command_pb2, session_pb2, types_pb2
from coordinator.common.config.settings import MoveSettings, SessionSettings
from coordinator.common.model import Monotonic, NodeState
from coordinator.common.model.clock import LEASE_MARGIN
from coordinator.common.model.cluster_version import CLUSTER_VERSION
from coordinator.common.model.errors import NoLeader, OutcomeUnknown
from coordinator.common.model.slowness import Lateness
from coordinator.core.control.assignment import AssignmentIndex
from coordinator.core.control.damping import SLOWDOWN
from coordinator.core.control.foreign_workers import REMEMBERED_S
from coordinator.core.control.interface import (
    Action,
    Applied,
    CloseSession,
    DiscoveryReported,
    GoodbyeReceived,
    ProposalEnded,
    Propose,
    SendToNode,
    SessionClosed,
    SessionOpened,
)
from coordinator.core.control.membership import Membership
from coordinator.core.control.shards.reports import FailoverHints
from tests.support.drivers.control import ControlDriver, grants, heartbeat, hello, only, operations, welcomes
from tests.support.drivers.machine import MachineDriver

SETTINGS = SessionSettings(heartbeat_s=0.5, session_lease_s=10.0, suspect_s=1.5)
LEASE_S = SETTINGS.session_lease_s * LEASE_MARGIN


class Scene(ControlDriver):
    """A membership controller on a real machine."""

    def __init__(self, *, needs_discovery: bool = False, workers: tuple[str, ...] = ()) -> None:
        machine = MachineDriver()
        machine.bootstrap(shards=2)
        for name in workers:
            machine.add_worker(name)
        super().__init__(machine)
        self.needs_discovery = needs_discovery
        self.lateness = Lateness()
        self.begin()

    def begin(self) -> Membership:
        """Simulate a new leader."""
        self.membership = Membership(
            self.machine.state,
            SETTINGS,
            self.tokens,
            self.now,
            index=AssignmentIndex(self.machine.state),
            losses=FailoverHints(self.reports, MoveSettings(), successors_max=100),
            needs_discovery=self.needs_discovery,
            leader_id="m1",
            term=3,
            lateness=self.lateness,
        )
        self.controller = self.membership
        self.advance()
        return self.membership

    def join(self, session: int, name: str, incarnation: str = "1") -> None:
        """Open a worker's session and send its first heartbeat."""
        self.settle(self.tell(SessionOpened(session, hello(name, incarnation))))
        self.settle(self.tell(heartbeat(session, name)))

    def advance_until_proposal(self) -> list[Action]:
        """Advance time in small steps until something is proposed, and return the actions."""
        for _ in range(200):
            actions = self.advance(0.1)
            if operations(actions):
                return actions
        raise AssertionError("nothing was proposed within 20 s")

    def state_of(self, name: str) -> NodeState:
        """Return the worker's replicated state."""
        return self.machine.state.nodes[name].state

    def beat_for(self, session: int, name: str, seconds: float) -> None:
        """Send heartbeats for the given time."""
        for sequence in range(2, 2 + round(seconds / 0.5)):
            self.settle(self.advance(0.5))
            self.settle(self.tell(heartbeat(session, name, sequence)))


def test_a_new_worker_registers_is_welcomed_and_admitted_after_its_first_heartbeat() -> None:
    """Hello -> RegisterNode -> Welcome; heartbeat -> grant and ActivateNode."""
    scene = Scene()
    opened = scene.tell(SessionOpened(1, hello("w1")))
    assert operations(opened) == ["register_node"]
    assert welcomes(opened) == []
    done = scene.settle(opened)
    assert welcomes(done) == [1]
    assert scene.state_of("w1") is NodeState.JOINING
    beaten = scene.tell(heartbeat(1, "w1"))
    assert grants(beaten) == [(1, 1)]
    assert operations(beaten) == ["activate_node"]
    scene.settle(beaten)
    assert scene.state_of("w1") is NodeState.ACTIVE
    assert scene.tell(heartbeat(1, "w1", 2)) != []
    live = scene.membership.live("w1", scene.now)
    assert live is not None
    assert (live.connected, live.heartbeat_age_s) == (True, 0.0)


def test_welcome_includes_the_lease_parameters() -> None:
    """A Welcome carries leader, term, cluster and durations."""
    scene = Scene(workers=("w1",))
    actions = scene.settle(scene.tell(SessionOpened(1, hello("w1"))))
    welcome = next(action.message.welcome for action in actions if hasattr(action, "message"))
    assert (welcome.leader_id, welcome.term, welcome.cluster_id) == ("m1", 3, "c1")
    assert (welcome.heartbeat_s, welcome.session_lease_s) == (0.5, 10.0)


def test_a_known_worker_is_welcomed_without_a_command() -> None:
    """A reconnect of the same process changes nothing in the log."""
    scene = Scene(workers=("w1",))
    actions = scene.tell(SessionOpened(1, hello("w1")))
    assert operations(actions) == []
    assert welcomes(actions) == [1]


def test_a_changed_weight_in_the_configuration_registers_once() -> None:
    """A changed weight in the Hello updates the record with a single command."""
    scene = Scene(workers=("w1",))
    done = scene.settle(scene.tell(SessionOpened(1, hello("w1", weight=2.0))))
    assert operations(done) == ["register_node"]
    assert welcomes(done) == [1]
    assert scene.machine.state.nodes["w1"].weight == 2.0


def test_a_heartbeat_before_the_welcome_earns_no_lease() -> None:
    """Only a registered process gets a lease."""
    scene = Scene()
    scene.tell(SessionOpened(1, hello("w1")))
    assert grants(scene.tell(heartbeat(1, "w1"))) == []


def test_a_silent_worker_is_suspected_after_suspect_s_and_cleared_when_heard() -> None:
    """Silence -> SuspectNode at suspect_s, not before; a heartbeat -> ActivateNode."""
    scene = Scene()
    scene.join(1, "w1")
    assert scene.advance(1.4) == []
    suspected = scene.advance(0.11)
    assert operations(suspected) == ["suspect_node"]
    scene.settle(suspected)
    assert scene.machine.state.nodes["w1"].is_suspect
    heard = scene.tell(heartbeat(1, "w1", 2))
    assert grants(heard) == [(1, 2)]
    assert operations(heard) == ["activate_node"]
    scene.settle(heard)
    assert scene.machine.state.nodes["w1"].is_serving


def test_suspicion_timer_starts_at_the_last_message() -> None:
    """A worker that reconnects within suspect_s is unaffected; one that does not is suspected."""
    scene = Scene()
    scene.join(1, "w1")
    scene.settle(scene.advance(1.0))
    assert scene.tell(SessionClosed(1, "w1")) == []
    back = scene.tell(SessionOpened(2, hello("w1")))
    assert (operations(back), welcomes(back)) == ([], [2])
    scene.tell(SessionClosed(2, "w1"))
    assert operations(scene.advance(1.5)) == ["suspect_node"]


def test_a_worker_expires_a_lease_and_its_margin_after_the_last_grant() -> None:
    """ExpireNode comes no earlier than session_lease_s * LEASE_MARGIN after the last grant, and ends the session."""
    scene = Scene()
    scene.join(1, "w1")
    granted_at = scene.now
    scene.settle(scene.advance(1.5))
    actions = scene.advance_until_proposal()
    assert granted_at + LEASE_S <= scene.now < granted_at + LEASE_S + 0.2
    assert operations(actions) == ["expire_node"]
    done = scene.settle(actions)
    assert scene.state_of("w1") is NodeState.DOWN
    assert [(action.session, action.final) for action in only(done, CloseSession)] == [(1, False)]


def test_no_lease_is_granted_while_expiry_is_in_flight() -> None:
    """A heartbeat does not renew the lease while ExpireNode is in flight."""
    scene = Scene()
    scene.join(1, "w1")
    scene.settle(scene.advance(1.5))
    expiring = scene.advance_until_proposal()
    assert operations(expiring) == ["expire_node"]
    assert grants(scene.tell(heartbeat(1, "w1", 2))) == []
    failed = scene.fail(expiring[0], OutcomeUnknown("the leader changed"))
    assert grants(scene.tell(heartbeat(1, "w1", 3))) == []
    again = failed + scene.advance(0.2)
    assert operations(again) == ["expire_node"]


def test_heartbeat_renews_the_lease_after_a_failed_expiry() -> None:
    """After a definite failure of ExpireNode a heartbeat earns a lease again."""
    scene = Scene()
    scene.join(1, "w1")
    scene.settle(scene.advance(1.5))
    expiring = scene.advance_until_proposal()
    scene.tell(heartbeat(1, "w1", 2))
    scene.fail(expiring[0], NoLeader("nobody leads"))
    heard = scene.tell(heartbeat(1, "w1", 3))
    assert grants(heard) == [(1, 3)]


def test_leader_stall_does_not_make_workers_suspect() -> None:
    """A controller that wakes up late allows time to read pending heartbeats before suspecting a worker."""
    scene = Scene()
    scene.join(1, "w1")
    assert scene.advance(8.0) == []
    assert scene.advance(0.5) == []
    scene.tell(heartbeat(1, "w1", 2))
    assert scene.advance(1.0) == []


def test_new_leader_gives_silent_workers_a_grace_period_and_a_lease() -> None:
    """A new leader suspects a silent worker after twice suspect_s and expires it after a lease plus margin."""
    scene = Scene(workers=("w1",))
    began = scene.now
    step = scene.advance_until_proposal()
    assert operations(step) == ["suspect_node"]
    assert began + 2 * SETTINGS.suspect_s <= scene.now < began + 2 * SETTINGS.suspect_s + 0.2
    scene.settle(step)
    assert operations(scene.advance_until_proposal()) == ["expire_node"]
    assert began + LEASE_S <= scene.now < began + LEASE_S + 0.2


def reconnect_slowly(scene: Scene, names: list[str], interval_s: float) -> list[str]:
    """Connect workers one at a time while the connected ones send heartbeats. Return the proposed operations."""
    actions: list[Action] = []
    for count, name in enumerate(names, start=1):
        actions += scene.advance(interval_s)
        actions += scene.tell(SessionOpened(count, hello(name)))
        for session, connected in enumerate(names[:count], start=1):
            actions += scene.tell(heartbeat(session, connected, count))
    return operations(actions)


def test_a_new_leader_waits_while_workers_are_still_reconnecting() -> None:
    """Too few workers miss the grace period to start damping. Only the one that never connects is suspected."""
    names = [f"w{number}" for number in range(20)]
    scene = Scene(workers=(*names, "dead"))
    assert reconnect_slowly(scene, names, 2 * SETTINGS.suspect_s / 18.5) == []
    actions: list[Action] = []
    for sequence in range(21, 25):
        actions += scene.advance(SETTINGS.suspect_s / 3.9)
        for session, name in enumerate(names, start=1):
            actions += scene.tell(heartbeat(session, name, sequence))
    [proposal] = only(actions, Propose)
    assert proposal.command.suspect_node.node_id == "dead"


def test_slow_reconnections_delay_a_failover_no_longer_than_damping() -> None:
    """The wait is bounded however long workers keep arriving."""
    names = [f"w{number}" for number in range(41)]
    scene = Scene(workers=(*names, "dead", "also-dead"))
    assert "suspect_node" in reconnect_slowly(scene, names, 2 * SLOWDOWN * SETTINGS.suspect_s / 40)


def test_new_workers_do_not_delay_a_failover() -> None:
    """Only workers that the previous leader knew extend the wait."""
    scene = Scene(workers=("dead",))
    scene.advance(2 * SETTINGS.suspect_s - 0.1)
    scene.join(1, "new")
    assert operations(scene.advance(0.2)) == ["suspect_node"]


def test_new_leader_honors_the_previous_leaders_lease() -> None:
    """A Hello without a heartbeat does not shorten the lease that the predecessor may have granted."""
    scene = Scene(workers=("w1",))
    began = scene.now
    scene.tell(SessionOpened(1, hello("w1")))
    scene.tell(SessionClosed(1, "w1"))
    scene.settle(scene.advance(1.6))
    assert operations(scene.advance_until_proposal()) == ["expire_node"]
    assert scene.now >= began + LEASE_S


def test_restarted_worker_replaces_its_old_session_immediately() -> None:
    """A new process at the same address replaces the old one's session and registers without delay."""
    scene = Scene()
    scene.join(1, "w1")
    actions = scene.tell(SessionOpened(2, hello("w1", incarnation="2")))
    assert [action.session for action in only(actions, CloseSession)] == [1]
    assert operations(actions) == ["register_node"]
    assert welcomes(scene.settle(actions)) == [2]
    assert grants(scene.tell(heartbeat(1, "w1", 9))) == []


def test_a_second_live_process_with_the_same_id_is_refused() -> None:
    """A second process at another address is a configuration error while the first is alive, and is told so."""
    scene = Scene()
    scene.join(1, "w1")
    actions = scene.tell(SessionOpened(2, hello("w1", incarnation="2", address="elsewhere:1")))
    (refusal,) = actions
    assert isinstance(refusal, CloseSession)
    assert (refusal.session, refusal.final) == (2, False)
    assert "in use by a live process at w1:1" in refusal.reason
    assert grants(scene.tell(heartbeat(1, "w1", 2))) == [(1, 2)]
    scene.settle(scene.advance(SETTINGS.suspect_s))
    assert operations(scene.tell(SessionOpened(3, hello("w1", "2", "elsewhere:1")))) == ["register_node"]


def test_refused_registration_closes_the_session_with_the_reason() -> None:
    """A refused registration closes the session with the state machine's message."""
    scene = Scene()
    done = scene.settle(scene.tell(SessionOpened(1, hello("bad name"))))
    (closed,) = only(done, CloseSession)
    assert "'bad name' is not a valid name" in closed.reason


def test_goodbye_of_a_drained_empty_worker_is_final() -> None:
    """A Goodbye from a drained worker leads to LeaveNode and a final close of the session."""
    scene = Scene()
    scene.join(1, "w1")
    scene.run(drain_node=command_pb2.DrainNode(node_id="w1"))
    done = scene.settle(scene.tell(GoodbyeReceived(1, "w1", "asked")))
    assert operations(done) == ["leave_node"]
    assert [(action.session, action.final) for action in only(done, CloseSession)] == [(1, True)]
    assert scene.state_of("w1") is NodeState.LEFT


def test_goodbye_without_a_drain_fails_over_at_once() -> None:
    """A stopping worker is expired without waiting for its lease, and may register again."""
    scene = Scene()
    scene.join(1, "w1")
    stopping = scene.tell(GoodbyeReceived(1, "w1", "the machine shuts down"))
    assert operations(stopping) == ["expire_node"]
    assert grants(scene.tell(heartbeat(1, "w1", 2))) == []
    done = scene.settle(stopping)
    (closed,) = only(done, CloseSession)
    assert (closed.reason, closed.final) == ("stopped: the machine shuts down", False)
    back = scene.settle(scene.tell(SessionOpened(2, hello("w1", "2"))))
    assert (operations(back), welcomes(back)) == (["register_node"], [2])


def test_a_planned_stop_is_recorded_until_the_worker_is_down() -> None:
    """A master of cluster version 1 could not apply the command, so it waits for version 2."""
    scene = Scene()
    scene.join(1, "w1")
    stopping = heartbeat(1, "w1", 2)
    stopping.heartbeat.metrics.is_stopping = True
    assert operations(scene.tell(stopping)) == []
    raised = scene.run(set_cluster_version=command_pb2.SetClusterVersion(version=2))
    assert operations(scene.settle(raised)) == ["set_node_stopping"]
    assert operations(scene.tell(stopping)) == []

    scene.settle(scene.tell(GoodbyeReceived(1, "w1", "asked")))
    scene.settle(scene.tell(SessionOpened(2, hello("w1", "2"))))
    assert not scene.machine.state.nodes["w1"].is_stopping


def test_a_goodbye_that_fails_is_tried_again() -> None:
    """After a Goodbye, ExpireNode is proposed until it is applied."""
    scene = Scene()
    scene.join(1, "w1")
    stopping = scene.tell(GoodbyeReceived(1, "w1", "asked"))
    scene.fail(stopping[0], NoLeader("nobody leads"))
    scene.tell(SessionClosed(1, "w1"))
    assert operations(scene.advance(0.2)) == ["expire_node"]


def test_removed_worker_can_register_again() -> None:
    """Removal does not ban a worker, even if it is applied while the registration is in flight."""
    scene = Scene()
    scene.join(1, "w1")
    scene.run(expire_node=command_pb2.ExpireNode(node_id="w1", incarnation="1"))
    assert scene.membership.session_of("w1") is None
    opened = scene.tell(SessionOpened(2, hello("w1")))
    scene.run(remove_node=command_pb2.RemoveNode(node_id="w1"))
    assert welcomes(scene.settle(opened)) == [2]
    assert scene.state_of("w1") is NodeState.JOINING


@pytest.mark.parametrize(
    ("healthy", "admitted"),
    [(None, False), (frozenset[str](), False), (frozenset({"w2"}), False), (frozenset({"w1"}), True)],
)
def test_new_worker_waits_for_discovery_to_report_it_healthy(healthy: frozenset[str] | None, admitted: bool) -> None:
    """With Consul, a new worker waits until Consul reports it healthy."""
    scene = Scene(needs_discovery=True)
    scene.join(1, "w1")
    assert scene.state_of("w1") is NodeState.JOINING
    scene.settle(scene.tell(DiscoveryReported(healthy)))
    assert (scene.state_of("w1") is NodeState.ACTIVE) is admitted


@pytest.mark.parametrize("healthy", [None, frozenset[str]()])
def test_discovery_never_removes_an_admitted_worker(healthy: frozenset[str] | None) -> None:
    """An admitted worker with a live session stays, even if Consul is down or reports it unhealthy."""
    scene = Scene(needs_discovery=True)
    scene.tell(DiscoveryReported(frozenset({"w1"})))
    scene.join(1, "w1")
    assert scene.state_of("w1") is NodeState.ACTIVE
    assert scene.tell(DiscoveryReported(healthy)) == []
    scene.beat_for(1, "w1", 15)
    assert scene.machine.state.nodes["w1"].is_serving


@pytest.mark.parametrize("healthy", [None, frozenset[str]()], ids=["Consul is down", "Consul has lost it"])
@pytest.mark.parametrize("incarnation", ["1", "2"], ids=["paused", "restarted"])
@pytest.mark.parametrize("was_admitted", [True, False])
def test_only_the_first_admission_needs_discovery(
    healthy: frozenset[str] | None, incarnation: str, was_admitted: bool
) -> None:
    """A member returns without Consul, even to another leader. A new worker gains nothing by returning."""
    scene = Scene(needs_discovery=True)
    scene.begin()
    scene.tell(DiscoveryReported(frozenset({"w1"}) if was_admitted else healthy))
    scene.join(1, "w1")
    while scene.state_of("w1") is not NodeState.DOWN:
        scene.settle(scene.advance_until_proposal())

    scene.begin()
    scene.tell(DiscoveryReported(healthy))
    scene.join(2, "w1", incarnation)
    assert scene.state_of("w1") is (NodeState.ACTIVE if was_admitted else NodeState.JOINING)


def test_one_command_for_each_worker_at_a_time() -> None:
    """At most one command per worker is in flight."""
    scene = Scene()
    opened = scene.tell(SessionOpened(1, hello("w1")))
    assert operations(opened) == ["register_node"]
    assert operations(scene.tell(SessionOpened(2, hello("w1")))) == []
    assert operations(scene.advance(0.1)) == []
    (proposal,) = only(opened, Propose)
    result, applied = scene.commit(proposal.command)
    ended = scene.tell(ProposalEnded(proposal.token, result, None))
    assert welcomes(applied + ended) == [2]


def test_nothing_happens_before_the_cluster_exists() -> None:
    """Sessions opened before the bootstrap are handled after it."""
    machine = MachineDriver()
    driver = ControlDriver(machine)
    driver.controller = Membership(
        machine.state,
        SETTINGS,
        driver.tokens,
        driver.now,
        index=AssignmentIndex(machine.state),
        losses=FailoverHints(driver.reports, MoveSettings(), successors_max=100),
        needs_discovery=False,
    )
    assert driver.tell(SessionOpened(1, hello("w1"))) == []
    bootstrap = command_pb2.BootstrapCluster(cluster_id="c1", shards=1, settings=types_pb2.Settings(replicas=1))
    assert operations(driver.run(bootstrap_cluster=bootstrap)) == ["register_node"]


def test_a_stateless_worker_has_slower_timers_and_the_same_lease() -> None:
    """It is asked for a heartbeat every 2 s, is suspected after 6 s of silence, and is down when its lease ends."""
    scene, greeting = Scene(), hello("w1")
    greeting.node.is_stateless = True
    actions = scene.settle(scene.tell(SessionOpened(1, greeting)))
    welcome = next(action.message.welcome for action in actions if hasattr(action, "message"))
    assert (welcome.heartbeat_s, welcome.session_lease_s) == (2.0, 10.0)
    scene.settle(scene.tell(heartbeat(1, "w1")))
    heard_at = scene.now
    assert scene.membership.responsive(Monotonic(heard_at + 2.2)) == {"w1"}
    for operation, silence_s in (("suspect_node", 6.0), ("expire_node", LEASE_S)):
        actions = scene.advance_until_proposal()
        assert operations(actions) == [operation]
        assert scene.now - heard_at == pytest.approx(silence_s, abs=0.11)
        scene.settle(actions)


@pytest.mark.parametrize(("heartbeat_s", "suspect_s", "lease_s"), [(0.25, 1, 4), (1, 2, 3), (0.5, 9, 10), (1, 2, 100)])
def test_stateless_timers_fit_in_the_lease(heartbeat_s: float, suspect_s: float, lease_s: float) -> None:
    """The slower timers obey the same constraints as the configured ones."""
    timers = SessionSettings(heartbeat_s, lease_s, suspect_s).for_worker(is_stateless=True)
    assert heartbeat_s <= timers.heartbeat_s <= lease_s / 3
    assert 2 * timers.heartbeat_s <= timers.suspect_s < lease_s


def test_overdue_stateless_workers_damp_the_failover_of_the_others() -> None:
    """When a whole fleet stalls, its stateless majority counts as late before the first shard holder is suspected."""
    scene = Scene()
    for session in range(1, 21):
        greeting = hello(f"s{session}")
        greeting.node.is_stateless = True
        scene.settle(scene.tell(SessionOpened(session, greeting)))
        scene.settle(scene.tell(heartbeat(session, f"s{session}")))
        scene.settle(scene.advance(0.1))  # Spread the heartbeats over their interval of 2 s.
        if session == 16:
            scene.join(21, "w1")
    for _ in range(16):
        assert operations(scene.advance(0.1)) == []
    assert scene.membership.damping.is_active(scene.now)


@pytest.mark.parametrize(("reported", "timeout_s"), [(0, 1.5), (4, 6), (1e9, 12), (math.nan, 1.5)])
def test_a_worker_that_runs_late_gets_more_time(reported: float, timeout_s: float) -> None:
    """What its last heartbeat said about its timers delays the suspicion, within bounds."""
    scene = Scene()
    scene.join(1, "w1")
    (event := heartbeat(1, "w1", 2)).heartbeat.metrics.slowdown = reported
    scene.tell(event)
    assert scene.membership.starved() == ["w1"] * (timeout_s > 1.5)
    started = scene.now
    assert operations(scene.advance_until_proposal()) == ["suspect_node"]
    assert scene.now - started == pytest.approx(timeout_s, abs=0.11)


def test_a_leader_that_runs_late_is_slower_to_suspect_and_tells_the_workers() -> None:
    """Timers that are 0.2 s late are four times later than usual."""
    scene = Scene()
    for second in range(100):
        scene.lateness.note(second, second - 0.2)
    scene.join(1, "w1")
    (sent,) = scene.tell(heartbeat(1, "w1", 2))
    assert isinstance(sent, SendToNode)
    assert sent.message.lease_grant.slowdown == pytest.approx(4, abs=0.01)
    assert scene.membership.starved() == ["m1"]
    started = scene.now
    assert operations(scene.advance_until_proposal()) == ["suspect_node"]
    assert scene.now - started == pytest.approx(6, abs=0.11)


def old_hello(name: str) -> session_pb2.Hello:
    said = hello(name)
    said.ClearField("cluster_version_max")
    return said


def test_registered_workers_hold_back_the_cluster_version() -> None:
    """One that has not connected to this leader may be old. One that is down does not count."""
    scene = Scene(workers=("unheard",))
    scene.join(1, "new")
    scene.settle(scene.tell(SessionOpened(2, old_hello("old"))))
    current = scene.machine.state.cluster_version
    assert scene.membership.supported_versions() == {"unheard": current, "new": CLUSTER_VERSION, "old": 2}

    scene.settle(scene.tell(GoodbyeReceived(2, "old", "upgrade")))
    assert "old" not in scene.membership.supported_versions()


def test_a_worker_that_is_older_than_the_cluster_version_has_no_session() -> None:
    """That also holds for one that has connected while the version was being raised."""
    scene = Scene()
    scene.settle(scene.tell(SessionOpened(1, old_hello("w1"))))
    (closed,) = only(scene.run(set_cluster_version=command_pb2.SetClusterVersion(version=3)), CloseSession)
    assert (closed.session, closed.final) == (1, True)
    assert "the cluster version is 3, but the software of worker w1 supports up to 2" in closed.reason

    actions = scene.tell(SessionOpened(2, old_hello("w2")))
    assert [action.session for action in only(actions, CloseSession)] == [2]
    assert not operations(actions)


def hello_from(cluster_id: str, name: str) -> session_pb2.Hello:
    """Build the Hello of a worker that has a cluster's data."""
    message = hello(name)
    message.cluster_id = cluster_id
    return message


def test_a_worker_of_another_cluster_is_refused_and_reported_until_it_joins() -> None:
    """It is never registered, and the problem outlasts its process for as long as no worker holds the shards."""
    scene = Scene()
    for session, name in enumerate(("w1", "w2")):
        (closed,) = scene.tell(SessionOpened(session, hello_from("old", name)))
        assert closed.final
        assert "belongs to cluster old, the masters to cluster c1" in closed.reason
    assert not scene.machine.state.nodes
    foreign = scene.membership.foreign_workers
    (problem,) = foreign.problems(Monotonic(scene.now + 10 * REMEMBERED_S), scene.machine.state)
    assert problem.startswith("refused w1, w2, whose data belongs to cluster old, because the masters are cluster c1")

    assert welcomes(scene.settle(scene.tell(SessionOpened(3, hello_from("c1", "w1"))))) == [3]
    (problem,) = foreign.problems(scene.now, scene.machine.state)
    assert problem.startswith("refused w2, whose")


def test_a_stray_worker_of_another_cluster_is_reported_for_a_while() -> None:
    """It does not disturb the worker that has its id, and a working cluster becomes healthy again."""
    scene = Scene()
    scene.join(1, "w1")
    (closed,) = scene.tell(SessionOpened(2, hello_from("other", "w1")))
    assert (closed.session, scene.membership.session_of("w1")) == (2, 1)
    foreign = scene.membership.foreign_workers
    assert foreign.problems(scene.now, scene.machine.state)
    assert not foreign.problems(Monotonic(scene.now + REMEMBERED_S + 1), scene.machine.state)


def test_a_worker_of_another_cluster_that_waits_for_the_bootstrap_is_refused_after_it() -> None:
    """The workers of a master that has lost its data are already dialing when it is elected."""
    scene = Scene()
    scene.machine = MachineDriver()
    scene.begin()
    assert scene.tell(SessionOpened(1, hello_from("old", "w1"))) == []
    scene.machine.bootstrap()
    (closed,) = scene.tell(Applied(state=scene.machine.state, changes=()))
    assert (closed.session, closed.final) == (1, True)
    assert scene.membership.foreign_workers.problems(scene.now, scene.machine.state)
