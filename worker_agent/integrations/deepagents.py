"""Run a deep agent's shell and file tools in the user's sandbox. See tools/docs/frameworks/langgraph.md."""

from __future__ import annotations

import asyncio
import base64
from collections.abc import Mapping
from typing import Any

from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.extras import requires_framework
from worker_agent.common.sandbox.bubblewrap import WORKSPACE
from worker_agent.sdk.adapter import block_on, handler_loop
from worker_agent.sdk.context import current_context
from worker_agent.sdk.workspace import READ_BYTES_MAX, RunResult

with requires_framework("deepagents", "the Deep Agents integration"):
    from deepagents.backends import CompositeBackend
    from deepagents.backends.protocol import ExecuteResponse, FileDownloadResponse, FileUploadResponse
    from deepagents.backends.sandbox import BaseSandbox

__all__ = ["workspace_backend"]

_ERRORS = {
    "No such file or directory": "file_not_found",
    "Permission denied": "permission_denied",
    "Is a directory": "is_directory",
    "Not a directory": "invalid_path",
}


def workspace_backend(*, timeout_s: float = 120, env: Mapping[str, str] | None = None) -> CompositeBackend:
    """Return a `backend` for `create_deep_agent` that uses the workspace of whichever task calls the agent.

    Call the agent inside `ctx.workspace()`. To add routes, use the result's `default` and `artifacts_root` in a
    `CompositeBackend` of your own.

    Args:
        timeout_s: When a command is killed, unless the model asks for another limit.
        env: Variables to add for each command.
    """
    # Long tool results and old messages would otherwise go to the root directory, which is read-only.
    return CompositeBackend(_Sandbox(timeout_s, env or {}), routes={}, artifacts_root=f"{WORKSPACE}/.deepagents")


class _Sandbox(BaseSandbox):  # type: ignore[misc]
    """Also transfers files with programs, so that each path means what it means to the shell, as in /tmp."""

    id = "workspace"

    def __init__(self, timeout_s: float, env: Mapping[str, str]) -> None:
        self._timeout_s = timeout_s
        self._env = env

    def execute(self, command: str, *, timeout: int | None = None) -> ExecuteResponse:
        return block_on(self.aexecute(command, timeout=timeout))

    def upload_files(self, files: list[tuple[str, bytes]]) -> list[FileUploadResponse]:
        return block_on(self.aupload_files(files))

    def download_files(self, paths: list[str]) -> list[FileDownloadResponse]:
        return block_on(self.adownload_files(paths))

    async def aexecute(self, command: str, *, timeout: int | None = None) -> ExecuteResponse:  # noqa: ASYNC109
        timeout_s = self._timeout_s if timeout is None else timeout
        result = await self._bash(f"exec 2>&1; {command}", timeout_s=timeout_s or None)
        note = f"\n[killed after {timeout_s:g} s]" if result.is_timed_out else ""
        return ExecuteResponse(result.stdout + result.stderr + note, result.exit_status, result.is_truncated)

    async def aupload_files(self, files: list[tuple[str, bytes]]) -> list[FileUploadResponse]:
        script = 'mkdir -p "${0%/*}/" && cat > "$0"'
        return [FileUploadResponse(path, (await self._transfer(script, path, data))[1]) for path, data in files]

    async def adownload_files(self, paths: list[str]) -> list[FileDownloadResponse]:
        return [FileDownloadResponse(path, *await self._transfer('base64 < "$0"', path)) for path in paths]

    async def _transfer(self, script: str, path: str, data: bytes = b"") -> tuple[bytes | None, str | None]:
        """Run a script with the path as $0. Return its decoded output, or else an error."""
        if not path.startswith("/"):
            return None, "invalid_path"
        result = await self._bash(script, path, stdin=data, timeout_s=self._timeout_s, output_bytes_max=READ_BYTES_MAX)
        if result.is_truncated:
            return None, f"the file has over {READ_BYTES_MAX} bytes in base64"
        if result.exit_status:
            reason = result.stderr.strip() or f"exit status {result.exit_status}"
            return None, _ERRORS.get(reason.rpartition(": ")[2], reason)
        return base64.b64decode(result.stdout), None

    def _bash(self, *arguments: str, **options: Any) -> asyncio.Future[RunResult]:
        ctx = current_context()

        async def run() -> RunResult:
            async with ctx.workspace() as workspace:
                try:
                    return await workspace.run(["bash", "-c", *arguments], env=self._env, **options)
                except InvalidRequest as error:  # The model can correct a command that is too long, or has a NUL.
                    return RunResult(127, "", str(error))

        # A plain handler may run the agent on an event loop of its own.
        return asyncio.wrap_future(asyncio.run_coroutine_threadsafe(run(), handler_loop()))
