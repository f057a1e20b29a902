"""Package managers work through the proxy. The index is at 127.0.0.2, because programs reach 127.0.0.1 without it."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import threading
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from zipfile import ZipFile

import pytest

from coordinator.common.config.sdk import SandboxSettings
from tests.support.app_cluster import app_cluster
from tests.support.apps import sandbox
from tests.support.waiting import WAIT_S

pytestmark = [pytest.mark.full, pytest.mark.usefixtures("bubblewrap")]

WHEEL = {
    "tiny.py": "def main(): print('wheel')",
    "tiny-1.dist-info/METADATA": "Metadata-Version: 2.1\nName: tiny\nVersion: 1\n",
    "tiny-1.dist-info/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    "tiny-1.dist-info/entry_points.txt": "[console_scripts]\ntiny = tiny:main\n",
    "tiny-1.dist-info/RECORD": "",
}
PUBLISH = """
    echo '#!/usr/bin/env node\nconsole.log("tarball")' > package/main.js; tar czf tiny.tgz package
    git init -q; ln -s /bin/echo link; git add link; git -c user.name=a -c user.email=a commit -qm a
    git update-server-info"""


@pytest.fixture
def index(tmp_path: Path) -> Iterator[str]:
    """Serve a wheel, an npm package and a repository that holds an absolute link."""
    root = tmp_path / "index"
    for name in ("simple/tiny", "package"):
        (root / name).mkdir(parents=True)
    with ZipFile(root / "simple/tiny/tiny-1-py3-none-any.whl", "w") as wheel:
        for name, text in WHEEL.items():
            wheel.writestr(name, text)
    package = {"name": "tiny", "version": "1.0.0", "bin": {"tiny": "main.js"}}
    (root / "package/package.json").write_text(json.dumps(package))
    subprocess.run(["sh", "-ec", PUBLISH], cwd=root, check=True)
    with ThreadingHTTPServer(("127.0.0.2", 0), partial(SimpleHTTPRequestHandler, directory=str(root))) as server:
        address = f"127.0.0.2:{server.server_port}"
        versions = {"1.0.0": {**package, "dist": {"tarball": f"http://{address}/tiny.tgz"}}}
        (root / "tiny").write_text(json.dumps({"name": "tiny", "versions": versions}))
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        yield address
        server.shutdown()


@pytest.mark.skipif(not (shutil.which("npx") and shutil.which("git")), reason="needs npx and git")
@pytest.mark.timeout(5 * WAIT_S)
def test_what_one_turn_installs_works_on_another_worker(tmp_path: Path, index: str) -> None:
    """A handler's own subprocess can use `npx` too."""
    node = os.path.dirname(os.path.dirname(os.path.realpath(str(shutil.which("node")))))
    settings = SandboxSettings(allowed_hosts=(index,), read_only_paths=(node,))
    npx = ["npx", "-y", "--no-audit", f"--registry=http://{index}", "tiny"]
    install = f"""set -e; export UV_DEFAULT_INDEX=http://{index}/simple PIP_INDEX_URL=http://{index}/simple
        uvx -q tiny; {" ".join(npx)}; git clone -q http://{index}/.git clone
        uv venv -q; uv pip install -q tiny
        python3 -m venv env; env/bin/pip install -q --trusted-host {index} --disable-pip-version-check tiny"""

    with app_cluster(
        tmp_path / "cluster", f"{sandbox.__name__}:app", change=lambda config: replace(config, sandbox=settings)
    ) as cluster:
        tasks = cluster.client().tasks
        first = tasks.submit(sandbox.shell, {"script": install}, user="ann")
        own = tasks.submit(sandbox.outside, {"command": ["env", f"npm_config_cache={tmp_path}/npm", *npx]})
        assert own.result(WAIT_S) == "tarball\n"
        result = first.result(2 * WAIT_S)
        assert (result.stdout, result.stderr) == ("wheel\ntarball\n", "")
        cluster.stop([first.get().attempts[-1].instance_id])
        second = tasks.submit(sandbox.shell, {"script": ".venv/bin/tiny; env/bin/tiny; clone/link clone"}, user="ann")
        assert second.result(WAIT_S).stdout == "wheel\nwheel\nclone\n"
