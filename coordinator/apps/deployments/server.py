"""ReleaseService on the masters, and what `clusterctl status` says about releases."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator

from coordinator.api.v1 import release_pb2 as api
from coordinator.api.v1.cluster_pb2 import CONSISTENCY_LINEARIZABLE
from coordinator.api.v1.command_pb2 import Command
from coordinator.api.v1.release_pb2_grpc import ReleaseServiceServicer, add_ReleaseServiceServicer_to_server
from coordinator.apps.deployments import rollout
from coordinator.apps.deployments.archive import check_hash
from coordinator.apps.deployments.history import SHORT_HASH_CHARS, is_deployed
from coordinator.apps.deployments.machine import HISTORIES, current_release, history_of
from coordinator.apps.deployments.variables import check_variables, decrypt, encrypt
from coordinator.apps.secrets.model import secrets_key
from coordinator.common.model import NodeState
from coordinator.common.model.errors import Forbidden, InvalidRequest, RefusalReason, Refused
from coordinator.common.model.problem import name_subjects
from coordinator.common.tls.certificates import Role
from coordinator.common.tls.constraints import allows_pool
from coordinator.common.tls.interceptor import caller_of, constraints_of_caller
from coordinator.core.machine.state import State
from coordinator.core.serving import Call, Master, Problem, ServerPart, Service, require_leader
from coordinator.features.auth.keys.machine import CLUSTER_KEYS
from coordinator.fleet.tasks.catalog import INSTANCES, TASKS

RELEASE_BYTES_MAX = 32 << 10


class ReleaseService(ReleaseServiceServicer):
    """Implements release.proto."""

    def __init__(self, master: Master) -> None:
        self._master = master

    async def ListReleases(self, request: api.ListReleasesRequest, context: Call) -> api.ListReleasesResponse:
        require_leader(self._master)
        state = await self._master.read(CONSISTENCY_LINEARIZABLE, context)
        instances_by_app = _find_instances(self._master, state)
        apps = {*instances_by_app, *HISTORIES.of(state), *(task.app for task in TASKS.of(state).values() if task.app)}
        caller = caller_of(context)
        now_ms = self._master.clock.wall_ms()
        response = api.ListReleasesResponse()
        for app in sorted(apps):
            history = history_of(state, app)
            instances = instances_by_app.get(app, [])
            listed = response.apps.add(
                app=app,
                releases=reversed(history.releases),
                variables=[api.AppVariable(name=each.name, pool=each.pool) for each in _variables(state, history)],
                instances=instances,
                warnings=rollout.find_differences(app, current_release(history), instances, now_ms=now_ms),
            )
            if caller and caller.role is not Role.OPERATOR:
                _redact(listed)
        return response

    async def GetDeployment(self, request: api.GetDeploymentRequest, context: Call) -> api.Deployment:
        state = await self._master.read(CONSISTENCY_LINEARIZABLE, context)
        history = history_of(state, request.app)
        release = current_release(history)
        deployment = api.Deployment(app=request.app, release=release)
        constraints = constraints_of_caller(context)
        is_unlimited = constraints is None or constraints.holds_shards or not constraints.pools
        if is_unlimited or any(allows_pool(constraints, pool) for pool in release.pools):
            variables = _variables(state, history)
            deployment.variables.extend(
                each for each in variables if not each.pool or allows_pool(constraints, each.pool)
            )
        elif is_deployed(release):
            raise Forbidden(f"this instance was admitted for no pool of app {request.app}, release {release.number}")
        return deployment

    async def Deploy(self, request: api.DeployRequest, context: Call) -> api.DeployResponse:
        deployment = request.deployment
        _check(deployment)
        command = api.AddRelease(app=deployment.app, release=deployment.release)
        caller = caller_of(context)
        command.release.deployed_by = f"{caller.role.value}/{caller.id}" if caller else "anonymous"
        if deployment.variables:
            state = await self._master.read(CONSISTENCY_LINEARIZABLE, context)
            keys = CLUSTER_KEYS.of(state).get("")
            if keys is None:
                raise Refused(RefusalReason.PRECONDITION, "the cluster has no keys yet; start a worker first")
            command.key_number = len(keys.secrets_keys)
            secret = api.Deployment(variables=deployment.variables)
            command.variables = encrypt(secret, app=deployment.app, key=secrets_key(keys, command.key_number))
        await self._master.submit(Command(add_release=command), request.request_id, context)
        return api.DeployResponse()


def _check(deployment: api.Deployment) -> None:
    release = deployment.release
    if not 0 <= release.grace_s < math.inf:
        raise InvalidRequest(f"invalid grace_s {release.grace_s}; use 0 or more seconds")
    if release.ByteSize() > RELEASE_BYTES_MAX:
        raise InvalidRequest(
            f"the release's record has {release.ByteSize()} bytes; shorten [llm] to {RELEASE_BYTES_MAX}"
        )
    if release.archive_hash:
        check_hash(release.archive_hash)
    check_variables(deployment.variables)


def _variables(state: State, history: api.ReleaseHistory) -> list[api.AppVariable]:
    if not history.variables:
        return []
    key = secrets_key(CLUSTER_KEYS.of(state)[""], history.key_number)
    return list(decrypt(history.variables, app=history.app, key=key).variables)


def _redact(listed: api.AppReleases) -> None:
    for release in listed.releases:
        release.archive_hash = release.archive_hash[:SHORT_HASH_CHARS]
        release.llm = ""
    for instance in listed.instances:
        instance.error = ""


def _find_instances(master: Master, state: State) -> dict[str, list[api.InstanceRollout]]:
    """Return the instances by app. One that is down is only in the catalog, and one without code only in heartbeats."""
    instances_by_app = defaultdict(list)
    for node_id, node in sorted(state.nodes.items()):
        heartbeat = master.heartbeat(node_id)
        entry = INSTANCES.of(state).get(node_id)
        app = heartbeat.app_report.app if heartbeat else ""
        if entry and entry.incarnation == node.incarnation:
            app = entry.app
        if not app or node.state is NodeState.LEFT:
            continue
        instance = api.InstanceRollout(id=node_id, is_stateless=node.is_stateless)
        if entry and entry.app == app:
            instance.pools.extend(sorted(entry.slots))
        if not node.is_serving and node.state is not NodeState.JOINING:
            instance.state = api.ROLLOUT_STATE_DOWN
        elif heartbeat is None:  # The leader may be new.
            instance.state = api.ROLLOUT_STATE_LOADING
        else:
            instance.state = rollout.state_of(heartbeat, current_release(history_of(state, app)))
            instance.report.CopyFrom(heartbeat.app_report)
            if instance.state == api.ROLLOUT_STATE_FAILED:
                instance.error = heartbeat.app_error
        instances_by_app[app].append(instance)
    return instances_by_app


def _diagnose(master: Master, state: State) -> Iterator[Problem]:
    for app, instances in _find_instances(master, state).items():
        current = current_release(history_of(state, app))
        texts = [
            *rollout.describe_failed(app, current, instances),
            *rollout.describe_late(app, current, instances, now_ms=master.clock.wall_ms()),
            *rollout.describe_ahead(app, instances),
            *rollout.find_differences(app, current, instances, now_ms=master.clock.wall_ms()),
        ]
        yield from (Problem(text, subjects=name_subjects("app", [app])) for text in texts)


def _notes(master: Master, state: State) -> Iterator[str]:
    for app, instances in _find_instances(master, state).items():
        yield from rollout.describe_hidden_code(app, current_release(history_of(state, app)), instances)


def _resume_problems(master: Master, state: State) -> Iterator[str]:
    for app, instances in _find_instances(master, state).items():
        yield from rollout.describe_ahead(app, instances)


PART = ServerPart(
    services=[Service("coordinator.v1.ReleaseService", ReleaseService, add_ReleaseServiceServicer_to_server)],
    diagnose=_diagnose,
    notes=_notes,
    resume_problems=_resume_problems,
)
