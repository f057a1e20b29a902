"""A shell for a model, in the user's sandbox."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping

from coordinator.common.model.errors import InvalidRequest
from worker_agent.sdk.context import current_context

OUTPUT_BYTES_MAX = 20_000
"""The most bytes that the tool returns of stdout, and of stderr. All of that goes into every later prompt."""


def make_shell(timeout_s: float, env: Mapping[str, str] | None) -> Callable[[str], Awaitable[str]]:
    """Return the function of a tool that runs bash commands. The workspace must be open around the tool's step."""

    async def shell(command: str) -> str:
        """Run a bash command in a sandbox, and return its output. Files in the working directory are kept.

        Args:
            command: The command. It starts in /workspace, in a new shell.
        """
        async with current_context().workspace() as workspace:
            try:
                result = await workspace.run(
                    ["bash", "-c", command], timeout_s=timeout_s, env=env, output_bytes_max=OUTPUT_BYTES_MAX
                )
            except InvalidRequest as error:  # The model can correct a command that is too long, or has a NUL.
                return str(error)
        end = f"killed after {timeout_s:g} s" if result.is_timed_out else f"exit status {result.exit_status}"
        return "\n".join(filter(None, [result.stdout.rstrip("\n"), result.stderr.rstrip("\n"), f"[{end}]"]))

    return shell
