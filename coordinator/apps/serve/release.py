"""The release of `clusterctl serve`. The first start deploys its directory, so that all instances get that code."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from coordinator.api.v1.release_pb2 import ROLLOUT_STATE_LOADING, Deployment
from coordinator.apps.deployments.archive import find_import_root
from coordinator.apps.deployments.cli.calls import DeployCalls
from coordinator.apps.deployments.cli.plan import describe_lost_variables, plan_copy, plan_directory
from coordinator.apps.deployments.cli.proof import known_pools
from coordinator.apps.deployments.cli.rehearsing import outline_of
from coordinator.apps.deployments.client import RELOAD_TIMEOUT_S, DeploymentsClient
from coordinator.apps.deployments.environment import read_llm
from coordinator.apps.deployments.history import has_same_content, is_deployed
from coordinator.apps.deployments.selection import CannotPack
from coordinator.apps.serve.roster import load_roster
from coordinator.common.console.session import Session
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.model.formatting import format_names
from coordinator.common.rpc.retry import may_retry
from coordinator.local.machine import Machine, MachineCluster

_FROM_DISK = "none, so each machine runs the app from its disk"


def settle_release(machine: Machine, cluster: MachineCluster, app: str) -> str:
    """Deploy an app that has never been deployed. Say what the machine serves, or return "" to be called again.

    The worker must already serve the app. The installer and its service may both call this. Raises CoordinatorError.
    """
    with closing(Session(config_path=machine.config_path)) as session:
        session.connect([master.grpc_address for master in cluster.config.masters], cluster.credentials())
        calls = session.client(DeployCalls)
        current = calls.current(app)
        instances = calls.releases_of(app).instances
        own_ids = {machine.worker_id, *(each.id for each in load_roster(cluster.data_directory))}
        if any(each.id in own_ids and each.state == ROLLOUT_STATE_LOADING for each in instances):
            return ""
        if is_deployed(current.release):
            return _compare_with_directory(session, current)
        # With several machines, nothing says that this one has the code that all should run.
        if current.release.number or any(not each.is_stateless and each.id not in own_ids for each in instances):
            return f"{_FROM_DISK}; `clusterctl deploy` gives all the same code"
        try:
            _deploy(session, current, machine.worker_id)
        except CoordinatorError as error:
            if not may_retry(error) and not calls.current(app).release.number:
                return f"{_FROM_DISK}: {error}"
        return ""


def import_current_release(machine: Machine, app: str) -> None:
    """Raise ConfigError if this Python environment cannot import what a running cluster serves."""
    with closing(Session(config_path=machine.config_path)) as session:
        try:
            current = session.client(DeployCalls).current(app)
            plan = plan_copy(session, current, current.release)
        except CoordinatorError:  # Nothing serves, so a restart does no harm.
            return
        outline_of(session, plan)


def _deploy(session: Session, current: Deployment, worker_id: str) -> None:
    """Deploy the current directory as the app's first release.

    No rehearsal is needed, because the worker already runs this code. But an ignore file may leave files out of the
    archive, so the worker tries to load the archive before the release is committed.
    """
    plan = plan_directory(session, current)
    deployment = plan.deployment
    # The worker's settings include its CLUSTER__LLM__ variables, which count only until there is a release.
    running_llm = session.client(DeploymentsClient).get(worker_id).llm
    if not deployment.release.llm or read_llm(deployment.release.llm) != read_llm(running_llm):
        deployment.release.llm = running_llm
    deployment.release.pools[:] = known_pools(session, deployment)
    calls = session.client(DeployCalls)
    calls.upload(plan.archive, deployment)
    if plan.archive:
        calls.try_on(worker_id, deployment, RELOAD_TIMEOUT_S)
    calls.commit(deployment)
    plan.llm_table.remove_from_machine(deployment.release.llm)


def _compare_with_directory(session: Session, current: Deployment) -> str:
    number = current.release.number
    if current.release.archive_hash and not find_import_root(Path.cwd(), current.app):
        return str(number)
    try:
        plan = plan_directory(session, current)
    except CannotPack:
        plan = None
    if plan and has_same_content(plan.deployment.release, current.release):
        advice = describe_lost_variables(session, current) or "after a change, run `clusterctl deploy`"
        ignored = [name for name, reason in plan.ignored.items() if reason.may_surprise]
        if ignored:
            advice += f"; it lacks the ignored {format_names(ignored)}"
        return f"{number}; {advice}"
    return f"{number}, which differs from {Path.cwd()} or its [llm] settings; to serve those, run `clusterctl deploy`"
