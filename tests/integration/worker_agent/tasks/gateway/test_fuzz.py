"""Fuzz a real HTTP gateway with schemathesis, from the OpenAPI document that it serves."""

import subprocess
from pathlib import Path

import pytest

from coordinator.local.daemons import program
from tests.support.access import clusterctl
from tests.support.gateway import gateway_address, gateway_cluster
from tests.support.waiting import WAIT_S

CONFIG = """
seed = 1
[generation]
max-examples = 50
# Generated tasks may never finish, so nothing may wait for one for long.
[parameters]
"query.wait_s" = 0.02
[phases.stateful]
enabled = false
# The schema cannot express every rule, such as the format of a task id.
[checks.positive_data_acceptance]
enabled = false
# POST /v1/tasks/NAME and GET /v1/tasks/ID share a URL pattern, so each appears to allow an undocumented method.
[checks.unsupported_method]
enabled = false
[checks.allow_header_conformance]
enabled = false
[[operations]]
include-operation-id = "stream_task"
parameters = { "path.id" = "FINISHED_TASK" }
"""


@pytest.mark.cpu_bound
@pytest.mark.full
def test_generated_requests_cause_no_server_error_or_auth_bypass(tmp_path: Path) -> None:
    """No request causes a server error or bypasses authentication, and every response matches the document."""
    with gateway_cluster(tmp_path / "cluster", {}) as cluster:
        task = cluster.client().tasks.submit("chat", {"message": "a b"}, user="ann")
        task.result(WAIT_S)
        (tmp_path / "schemathesis.toml").write_text(CONFIG.replace("FINISHED_TASK", task.id))
        token, url = (
            cluster.client().tokens.create("fuzz", allow_no_user=True),
            f"http://{gateway_address(cluster, 'w1')}/v1/openapi.json",
        )
        command = [
            str(program("schemathesis")),
            "run",
            url,
            "--header",
            f"Authorization: Bearer {token}",
            "--no-shrink",
        ]
        result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
        (tmp_path / "report.txt").write_text(result.stdout)
        assert result.returncode == 0, result.stdout + result.stderr
        assert "internal error" not in cluster.process("w1").log.read_text()
        refusals = clusterctl(cluster, "events audit --kind refusals")
        assert "anonymous  HTTP/" in refusals
        assert token not in refusals
