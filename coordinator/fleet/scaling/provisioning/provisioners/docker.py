"""Run instances as Docker containers."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from typing import Any

from coordinator.common.model.extras import requires_extra
from coordinator.fleet.scaling.provisioning.provisioners.interface import CALL_TIMEOUT_S, PoolScope, ProvisionerError


class DockerProvisioner:
    """Runs instances as containers on the Docker engine that DOCKER_HOST names, or on the local one."""

    def __init__(self, scope: PoolScope) -> None:
        self._scope = scope

    def start(self, instance_id: str, environment: Mapping[str, str]) -> None:
        settings = self._scope.settings
        with _connect() as client:
            client.containers.run(
                settings.image,
                entrypoint=["worker-agent"],
                name=instance_id,
                environment=dict(environment),
                labels=self._scope.labels,
                network=settings.network or None,
                init=True,
                detach=True,
            )

    def stop(self, instance_id: str) -> None:
        with _connect() as client:
            from docker.errors import NotFound

            with suppress(NotFound):
                client.api.stop(instance_id, timeout=self._scope.stop_timeout_s)
                client.api.remove_container(instance_id, v=True, force=True)

    def list(self) -> Mapping[str, str]:
        labels = [f"{name}={value}" for name, value in self._scope.labels.items()]
        with _connect() as client:
            containers = client.api.containers(all=True, filters={"label": labels})
        return {
            name.removeprefix("/"): container["Status"] if container["State"] in ("exited", "dead") else ""
            for container in containers
            for name in container["Names"] or ()
        }


@contextmanager
def _connect() -> Iterator[Any]:
    with requires_extra("docker", "the Docker provisioner"):
        import docker
    try:
        with closing(docker.from_env(timeout=int(CALL_TIMEOUT_S))) as client:
            yield client
    except docker.errors.APIError as error:
        raise ProvisionerError(f"Docker returned HTTP {error.status_code}: {error.explanation}") from None
    except docker.errors.DockerException, OSError:
        raise ProvisionerError("cannot reach the Docker engine; check DOCKER_HOST and access to its socket") from None
