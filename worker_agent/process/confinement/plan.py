"""Combine the protected paths with what this machine can enforce."""

from __future__ import annotations

import json
import os
import secrets
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from coordinator.common.config.settings import ClusterConfig, WorkerSettings
from coordinator.common.runtime.files import make_private_directory
from worker_agent.process import exec_limited
from worker_agent.process.bytecode import BYTECODE_VARIABLE, KEY_VARIABLE
from worker_agent.process.confinement import policy
from worker_agent.process.confinement.memory import CONFINED_VARIABLE
from worker_agent.process.confinement.private import KEY_FILE_VARIABLE, SHARED_VARIABLE, claim_prefix
from worker_agent.process.restrictions import kernel
from worker_agent.process.restrictions.paths import is_within, outermost, without_nested

UNCONFINED = "handlers and cron jobs can read and change the worker's keys, data, configuration, memory and environment"


@dataclass(frozen=True, slots=True)
class Confinement:
    """How a worker confines its child processes. The default confines nothing."""

    options: tuple[str, ...] = ()
    """For exec_limited.py."""
    variables: tuple[tuple[str, str], ...] = ()
    """To add to the environment."""
    gaps: tuple[str, ...] = ()
    """What is not enforced, and why."""
    covered: tuple[str, ...] = ()
    """Paths under a mount. Replacing one, as an editor does, uncovers it for the processes that already run."""
    temporary_prefix: str = ""
    """How the path of each handler process's temporary directory starts."""

    def wrap(self, command: Sequence[str]) -> list[str]:
        """Return a command line that runs `command` confined."""
        return exec_limited.command_line(list(self.options), list(command))

    def identities(self) -> set[tuple[str, int]]:
        """Return the inode of each covered path that exists. Blocks."""
        found = set()
        for path in self.covered:
            with suppress(OSError):
                found.add((path, os.stat(path).st_ino))
        return found


NO_CONFINEMENT = Confinement()


def app_directory(config: ClusterConfig, worker_id: str) -> Path:
    """Return the one part of the data directory that a worker's handlers and jobs can use."""
    return Path(config.data_directory, policy.APPS_DIRECTORY, worker_id).absolute()


def plan_confinement(
    config: ClusterConfig, settings: WorkerSettings, source: Path | None, own: Path | None
) -> Confinement:
    """Plan the confinement of a worker's child processes. Blocks, and raises OSError.

    Args:
        source: The file that the configuration came from.
        own: A directory that they can use although it is beneath a hidden one. It is created.
    """
    if not settings.confine:
        return Confinement(gaps=(f"{UNCONFINED}, because worker.confine is false",))
    if not kernel.landlock_abi():
        return Confinement(gaps=find_gaps(0, ""))
    if own:
        make_private_directory(own.parent)
        make_private_directory(own)
    read_only = policy.code_paths()
    needed = policy.needed_paths(config.llm.api_key_file, sys.prefix, *sys.path)
    private = list(policy.spare(policy.secrets_of_worker(config, settings, source), needed))
    bytecode = _prepare_bytecode_cache()
    private += [f"{bytecode[BYTECODE_VARIABLE]}-key"] if bytecode else []
    hidden = private + without_nested(list(policy.spare(policy.secrets_of_account(), needed)))
    options = [*_repeat("--hide", hidden), *_repeat("--read-only", read_only), *_repeat("--own", [own] if own else [])]
    variables = _variables(hidden, own) | bytecode
    variables[SHARED_VARIABLE] = json.dumps([os.path.expanduser(path) for path in settings.shared_paths])
    variables[KEY_FILE_VARIABLE] = config.llm.api_key_file

    def prefix() -> str:
        return claim_prefix(variables.get("TMPDIR") or tempfile.gettempdir(), str(own)) if own else ""

    # Landlock alone does not cover sockets, and would protect the app's files only by freezing their directory.
    with_mounts = [*options, *_repeat("--hide", policy.service_sockets())]
    with_mounts += [*_repeat("--read-only", policy.app_sources(settings.app)), "--confine", "mounts"]
    # Only an attempt shows whether mounts work: some systems allow the namespace, and then refuse them.
    mount_problem = _try(with_mounts)
    gaps = find_gaps(kernel.landlock_abi(), mount_problem) + _supervision_gaps() + _tracing_gaps()
    if not mount_problem:
        return Confinement(tuple(with_mounts), tuple(variables.items()), gaps, tuple(without_nested(private)), prefix())
    # Landlock denies new files in a directory above a protected path.
    protected = outermost(hidden + read_only)
    for directory in (tempfile.gettempdir(), "/var/tmp", str(own or "")):
        if os.access(directory, os.W_OK) and not any(
            is_within(path, os.path.realpath(directory)) for path in protected
        ):
            variables["TMPDIR"] = directory
            break
    return Confinement((*options, "--confine", "landlock"), tuple(variables.items()), gaps, (), prefix())


def _supervision_gaps() -> tuple[str, ...]:
    from worker_agent.process.supervision.listeners import find_obstacle  # Windows cannot import it.

    effect = "programs can change the modes of other tasks' directories, and cannot start in a workspace"
    return (f"{effect}, because seccomp listeners are not available ({find_obstacle()})",) if find_obstacle() else ()


def _tracing_gaps() -> tuple[str, ...]:
    with suppress(OSError):
        if int(Path("/proc/sys/kernel/yama/ptrace_scope").read_text()) > 1:
            return ("the use of programs is not measured or slowed, because kernel.yama.ptrace_scope is above 1",)
    return ()


def _repeat(option: str, paths: Iterable[str | Path]) -> list[str]:
    return [part for path in dict.fromkeys(paths) for part in (option, str(path))]


def _variables(hidden: list[str], own: Path | None) -> dict[str, str]:
    """Give the processes a usable home directory."""
    variables = {CONFINED_VARIABLE: "1"}
    home = os.path.realpath(os.path.expanduser("~"))
    if own and any(is_within(home, path) for path in outermost(hidden)):
        variables["HOME"] = str(own)
    return variables


def _prepare_bytecode_cache() -> dict[str, str]:
    """Return the variables of the account's bytecode cache, or none if it cannot be created."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"), "coordinator", "signed-bytecode")
    key = Path(f"{cache}-key", "key")
    try:
        make_private_directory(cache)
        make_private_directory(key.parent)
        with suppress(FileExistsError), key.open("x") as file:
            file.write(secrets.token_hex(32))
        return {BYTECODE_VARIABLE: str(cache), KEY_VARIABLE: key.read_text()}
    except OSError:
        return {}


def _try(options: list[str]) -> str:
    """Return why a process cannot start with these options, or ""."""
    command = exec_limited.command_line(options, ["/bin/sh", "-c", ""])
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, errors="replace", check=False)
    reason = done.stderr.strip().rpartition(exec_limited.CONFINE_ERROR)[2]
    return (reason or f"exit status {done.returncode}") if done.returncode else ""


def find_gaps(abi: int, mount_problem: str) -> tuple[str, ...]:
    """Describe what is not enforced with this version of Landlock, which is 0 for none."""
    if not abi:
        return (f"{UNCONFINED}, because Landlock is not available; run the app under a separate account",)
    gaps = []
    if abi < kernel.SIGNALS_ABI:
        gaps.append("programs can signal the worker and the handler process; this needs Linux 6.12")
    if mount_problem:
        truncate = " and truncate them" if abi < kernel.TRUNCATE_ABI else ""
        gaps.append(
            f"handlers and cron jobs can list the worker's files, change their modes{truncate} and change the app's"
            " code, and cannot create files directly in a directory above the worker's, because"
            f" mount namespaces are not available ({mount_problem})"
        )
    return tuple(gaps)
