"""What the masters accept as a deployment, and who learns its secrets. An archive's whole hash is one of them."""

import math
from unittest.mock import AsyncMock, Mock

import pytest

from coordinator.api.v1 import release_pb2 as api
from coordinator.api.v1.enrolment_types_pb2 import WorkerConstraints
from coordinator.apps.deployments.machine import current_release, history_of
from coordinator.apps.deployments.server import RELEASE_BYTES_MAX, ReleaseService
from coordinator.common.model.errors import Forbidden, InvalidRequest
from coordinator.common.tls import interceptor
from coordinator.common.tls.certificates import Identity, Role
from tests.support.drivers.machine import MachineDriver

APP = "shop:app"
HASH = "a" * 64
SECRET = "sk-secret"
DEPLOYMENT = api.Deployment(
    app=APP,
    release=api.Release(number=1, archive_hash=HASH, llm="{}", pools=["chat", "billing"], deployed_by="somebody else"),
    variables=[
        api.AppVariable(name="COMMON", value=SECRET),
        api.AppVariable(name="STRIPE_KEY", value=SECRET, pool="billing"),
    ],
)
GET = api.GetDeploymentRequest(app=APP)


def caller(role: Role, constraints: WorkerConstraints | None = None) -> Mock:
    return Mock(identity=Identity("test", role, "ann"), constraints=constraints)


@pytest.fixture
def driver() -> MachineDriver:
    driver = MachineDriver()
    driver.accept(update_cluster_keys={"task_id_key": b"a" * 32, "grant_key": b"b" * 32})
    return driver


@pytest.fixture
async def service(driver: MachineDriver, monkeypatch: pytest.MonkeyPatch) -> ReleaseService:
    """An operator has deployed DEPLOYMENT."""
    monkeypatch.setattr(interceptor, "peer_of", lambda context: context)
    master = Mock(self_id="m1", leader_id="m1")
    master.read = AsyncMock(side_effect=lambda *_: driver.state)
    master.submit = AsyncMock(side_effect=lambda command, *_: driver.accept(add_release=command.add_release))
    service = ReleaseService(master)
    await service.Deploy(api.DeployRequest(deployment=DEPLOYMENT), caller(Role.OPERATOR))
    return service


@pytest.mark.usefixtures("service")
async def test_the_certificate_says_who_has_deployed(driver: MachineDriver) -> None:
    """The name in the request is ignored."""
    assert current_release(history_of(driver.state, APP)).deployed_by == "operator/ann"


async def test_variables_are_stored_encrypted(driver: MachineDriver, service: ReleaseService) -> None:
    """They stay readable after the key is rotated."""
    assert SECRET.encode() not in history_of(driver.state, APP).SerializeToString()
    driver.accept(add_secrets_key={"secret": b"c" * 32})
    deployment = await service.GetDeployment(GET, caller(Role.OPERATOR))
    assert deployment.variables == DEPLOYMENT.variables


@pytest.mark.parametrize("role", Role)
async def test_only_an_operator_lists_the_hash_and_the_model_settings(service: ReleaseService, role: Role) -> None:
    """Nobody lists a variable's value."""
    listing = await service.ListReleases(api.ListReleasesRequest(), caller(role))
    (release,) = listing.apps[0].releases
    is_operator = role is Role.OPERATOR
    assert (HASH in str(listing)) == is_operator
    assert bool(release.llm) == is_operator
    assert SECRET not in str(listing)


@pytest.mark.parametrize(
    ("constraints", "names"),
    [
        (WorkerConstraints(), ["COMMON", "STRIPE_KEY"]),
        (WorkerConstraints(pools=["billing"]), ["COMMON", "STRIPE_KEY"]),
        (WorkerConstraints(pools=["chat"]), ["COMMON"]),
        (WorkerConstraints(pools=["other"], holds_shards=True), ["COMMON"]),
    ],
)
async def test_a_worker_gets_no_variable_of_another_pool(
    service: ReleaseService, constraints: WorkerConstraints, names: list[str]
) -> None:
    """A shard worker gets the hash in any case, because it mirrors every archive."""
    role = Role.WORKER if constraints.holds_shards else Role.INSTANCE
    deployment = await service.GetDeployment(GET, caller(role, constraints))
    assert deployment.release.archive_hash == HASH
    assert [each.name for each in deployment.variables] == names


async def test_an_instance_gets_no_release_of_an_app_that_it_may_not_serve(service: ReleaseService) -> None:
    """It may still learn that an app has no release, and run that from its disk."""
    stranger = caller(Role.INSTANCE, WorkerConstraints(pools=["other"]))
    with pytest.raises(Forbidden):
        await service.GetDeployment(GET, stranger)
    undeployed = await service.GetDeployment(api.GetDeploymentRequest(app="blog:app"), stranger)
    assert not undeployed.release.number


@pytest.mark.parametrize(
    ("deployment", "problem"),
    [
        (api.Deployment(release=api.Release(archive_hash=f"{HASH}/../key")), "invalid archive hash"),
        (api.Deployment(release=api.Release(grace_s=math.nan)), "invalid grace_s"),
        (api.Deployment(release=api.Release(llm="x" * RELEASE_BYTES_MAX)), "the release's record"),
        (api.Deployment(variables=[api.AppVariable(name="A=B")]), "invalid variable name"),
        (api.Deployment(variables=[api.AppVariable(name="A", value="\0")]), "NUL"),
        (api.Deployment(variables=[api.AppVariable(name="A", value="x" * (128 << 10))]), "the variables have"),
    ],
)
async def test_an_invalid_deployment_is_refused(
    service: ReleaseService, deployment: api.Deployment, problem: str
) -> None:
    """The masters do not rely on the command's checks."""
    with pytest.raises(InvalidRequest, match=problem):
        await service.Deploy(api.DeployRequest(deployment=deployment), caller(Role.OPERATOR))
