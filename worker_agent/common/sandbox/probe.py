"""Try a sandbox with a real program. Whether one works depends on too many settings of a machine to check them."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import AsyncExitStack

from coordinator.common.model.errors import CoordinatorError
from coordinator.common.runtime.files import remove_tree
from coordinator.common.runtime.threads import in_thread
from worker_agent.base.process.temporary import create_directory
from worker_agent.common.sandbox.bubblewrap import StartError
from worker_agent.common.sandbox.client import SandboxClient
from worker_agent.common.sandbox.host import Sandbox
from worker_agent.common.sandbox.network import Network
from worker_agent.common.sandbox.policy import EgressPolicy

_PROBE = r"""
import _socket, os, sys

def attempt(what, works):
    try:
        if not works():
            sys.exit(f"a program {what}")
    except OSError as error:
        sys.exit(f"a program {what}: {error}")

def is_readable(path):
    try:
        return os.listdir(path) if os.path.isdir(path) else open(path, "rb").read(1)
    except OSError:
        return False

def ask_proxy():
    proxy = _socket.socket()
    proxy.connect(("127.0.0.1", int(os.environ["http_proxy"].rpartition(":")[2])))
    proxy.sendall(b"CONNECT probe:1 HTTP/1.1\r\n\r\n")
    return proxy.recv(12) == b"HTTP/1.1 403"

for script in ("./script", "/tmp/script"):
    attempt(f"cannot write {script}", lambda: open(script, "wb", 0).write(b"#!/bin/sh\n"))
    attempt("cannot change a mode", lambda: not os.chmod(script, 0o755))
    attempt(f"cannot execute {script}; mount the data directory with exec", lambda: not os.system(script))
attempt("cannot use the proxy", ask_proxy)
for path in sys.argv[1:]:
    attempt(f"can read {path}", lambda: not is_readable(path))
"""


async def find_problem(sandbox: Sandbox, environment: dict[str, str], *, secrets: Sequence[str], root: str) -> str:
    """Start, test and stop a sandbox. Return what is wrong with it, or "".

    Args:
        secrets: The paths that it must not be able to read.
        root: Where the workspaces are. See `create_directory`.
    """
    try:
        async with AsyncExitStack() as stack:
            parent = await in_thread(create_directory, root)
            stack.push_async_callback(in_thread, remove_tree, parent)
            workspace = os.path.join(parent, "workspace")
            os.mkdir(workspace)

            async def start() -> dict[str, str]:
                await sandbox.start(workspace, parent, bytes_max=1 << 20, files_max=100)
                return environment

            refuse_all = EgressPolicy(allowed=(), only=())
            client = SandboxClient(Network("sandbox", refuse_all, is_probe=True))
            stack.push_async_callback(sandbox.stop)
            stack.push_async_callback(client.close)
            await client.connect(workspace, start)
            return await _run_program(client, secrets)
    except (StartError, CoordinatorError, OSError) as error:
        return str(error)


async def _run_program(client: SandboxClient, secrets: Sequence[str]) -> str:
    command = [sys.executable, "-I", "-S", "-c", _PROBE, *secrets]
    child = await client.start(command, environment={}, directory=".")
    child.stdin.close()
    errors = await child.stderr.read()
    status = await child.wait()
    if status == 0:
        return ""
    return errors.decode(errors="replace").strip() or f"exit status {status}"
