"""A real S3-compatible server, SeaweedFS, on free loopback ports. It requires a key."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from obstore.exceptions import BaseError
from obstore.store import S3Store

from coordinator.local.ports import free_ports
from tests.support.servers.brokers import ENCODED_PASSWORD, PASSWORD, START_TIMEOUT_S
from tests.support.waiting import wait_until
from tools.dev.conda_package import CondaPackage

SEAWEEDFS = CondaPackage("seaweedfs", "4", "weed")
KEY = "fleetkey"


class S3Server:
    """Its `url` is for `blobs.url`. SeaweedFS creates the bucket with the first object."""

    def __init__(self, port: int) -> None:
        endpoint = f"http://127.0.0.1:{port}"
        self.url = f"s3://{KEY}:{ENCODED_PASSWORD}@fleet/blobs?endpoint={endpoint}"
        self.store = S3Store(
            "fleet",
            endpoint=endpoint,
            access_key_id=KEY,
            secret_access_key=PASSWORD,
            client_options={"allow_http": True},
            retry_config={"max_retries": 0},
        )

    def objects(self) -> set[str]:
        """Return the names of the clusters' objects."""
        return {each["path"] for each in self.store.list("blobs").collect()}


@contextmanager
def running_s3(binary: Path, directory: Path) -> Iterator[S3Server]:
    """Run a new server."""
    directory.mkdir()
    identity = {"name": "fleet", "credentials": [{"accessKey": KEY, "secretKey": PASSWORD}], "actions": ["Admin"]}
    (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
    names = [f"{part}.port{kind}" for part in ("s3", "master", "volume", "filer") for kind in ("", ".grpc")]
    ports = free_ports(len(names))
    command = [str(binary), "server", "-s3", "-ip=127.0.0.1", "-dir=.", "-s3.config=s3.json", "-s3.port.iceberg=0"]
    command += ["-master.volumeSizeLimitMB=64", "-volume.max=50", "-master.raftHashicorp", "-master.telemetry=false"]
    command += [f"-{name}={port}" for name, port in zip(names, ports, strict=True)]
    server = S3Server(ports[0])

    def is_ready() -> bool:
        assert process.poll() is None, (directory / "log").read_text()[-2000:]
        with suppress(BaseError, OSError):
            return bool(server.store.put("ready", b"ready" * 1000))
        return False

    with (
        open(directory / "log", "wb") as log,
        subprocess.Popen(command, cwd=directory, stdout=log, stderr=log) as process,
    ):
        try:
            wait_until(is_ready, "SeaweedFS stores objects", START_TIMEOUT_S)
            yield server
        finally:
            process.kill()
