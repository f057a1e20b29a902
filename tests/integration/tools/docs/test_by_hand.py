"""Follow the guide that builds a cluster by hand, on an installation without extras, with real Consul and grpcurl."""

import os
import re
import sys
from importlib.metadata import distributions
from pathlib import Path

import pytest

from tests.support.samples import block, blocks
from tests.support.servers.programs import GRPCURL, require_program
from tests.support.terminal import Terminal, search_path
from tests.support.waiting import WAIT_S
from tools.dev.environment import ROOT, source_copy

OTHER_LAYERS_LIBRARIES = {
    *("ag-ui-protocol", "apprise", "beautifulsoup4", "genai-prices", "jinja2", "jsonschema_rs", "markdownify"),
    *("chardet", "firecrawl-anydoc", "mcp-types", "numpy", "pathspec", "plotly", "watchfiles"),
}


@pytest.mark.campaign
@pytest.mark.timeout(10 * WAIT_S)
@pytest.mark.usefixtures("consul_binary")
def test_a_cluster_is_built_by_hand(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A worker joins through Consul and leaves again, and no write is lost while the shards move.

    The namespace has no network, so no script can install anything.
    """
    terminal = Terminal.isolated()
    for name in [name for name in os.environ if name.startswith(("CLUSTER_", "CONSUL_"))]:
        monkeypatch.delenv(name)
    monkeypatch.delenv("PYTHON", raising=False)  # The scripts would prefer it to the active environment.
    monkeypatch.setenv("PATH", search_path(require_program(GRPCURL)))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)

    install, find_programs = blocks("deploy/by-hand.md", "Before you start")
    with source_copy(ROOT) as copy:  # pip would leave its build directory in the checkout.
        Terminal.local(tmp_path).run(install.replace("/path/to/checkout", str(copy)))
    installed = {each.name.lower() for each in distributions(path=list(map(str, tmp_path.glob(".venv/lib/*/*"))))}
    assert "pysyncobj" in installed
    assert len(installed) <= 55
    assert not installed & OTHER_LAYERS_LIBRARIES

    writer, join = blocks("deploy/by-hand.md", "5. Join a worker, and watch shards move")
    Path("cluster.toml").write_text(block("deploy/by-hand.md", "1. Describe the cluster"))
    Path("writer.py").write_text(writer)
    steps = [
        "exec 2>&1; ip link set lo up",
        ". .venv/bin/activate",
        find_programs,
        block("deploy/by-hand.md", "2. Issue the certificates"),
        block("deploy/by-hand.md", "3. Start Consul and the masters"),
        block("deploy/by-hand.md", "4. Start two workers"),
        join,
        block("deploy/by-hand.md", "See who owns each cron job"),
        block("deploy/by-hand.md", "Hand a job over"),
        "curl --silent --noproxy '*' http://127.0.0.1:8500/v1/catalog/service/worker-agent > joined.json",
        block("deploy/by-hand.md", "6. Call the gRPC API"),
        block("deploy/by-hand.md", "7. Let the worker leave"),
        block("deploy/by-hand.md", "8. Stop"),
    ]
    output = terminal.run("\n".join(steps).replace("/path/to/checkout", str(ROOT)))
    sys.stdout.write(output)

    assert f"using {tmp_path}/.venv/bin/clusterctl" in output
    assert "w3-" in Path("joined.json").read_text()
    assert re.search(r"w3 joined in .*: 4 shards", output)
    assert re.search(r"(?m)^[1-9]\d* writes, 0 missing$", output)
    assert '"value": "aGVsbG8="' in output
    assert "w3 is deregistered from the masters and Consul" in output
    assert "w3 is in sync" in output
    assert "w3 is primary, was" in output
    before, after, *_ = re.findall(r"(?m)^report .*? (w[123]) +(w[123])", output)
    (_, first_standby), (new_owner, _) = before, after
    assert new_owner == first_standby
