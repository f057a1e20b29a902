"""Combine the protected paths with what this machine can enforce."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path

from coordinator.common.config.settings import ClusterConfig, WorkerSettings
from coordinator.common.runtime.files import make_private_directory
from worker_agent.base.process import exec_limited
from worker_agent.base.process.bytecode import BYTECODE_VARIABLE
from worker_agent.base.process.confinement import policy
from worker_agent.base.process.restrictions import kernel
from worker_agent.base.process.restrictions.paths import is_within, outermost, without_covered, without_nested
from worker_agent.base.process.temporary import reset_root

UNCONFINED = "handlers and cron jobs can read and change the worker's keys, data, configuration, memory and environment"
MOUNTS = ("--confine", "mounts")


@dataclass(frozen=True, slots=True)
class Confinement:
    """How a worker confines its child processes. The default confines nothing."""

    options: tuple[str, ...] = ()
    """The command-line options that make exec_limited.py apply the confinement."""
    variables: tuple[tuple[str, str], ...] = ()
    """The (name, value) pairs to add to a child process's environment."""
    gaps: tuple[str, ...] = ()
    """One message for each protection that is not enforced on this worker, with the reason."""
    temporary_root: str = ""
    """The real path of the directory that holds each handler process's temporary directory."""
    secrets: tuple[str, ...] = ()
    """The paths that sandboxes hide, even if the processes here are not confined."""

    @property
    def uses_mounts(self) -> bool:
        """Whether the processes get a mount namespace."""
        return self.options[-2:] == MOUNTS

    def paths(self, option: str) -> list[str]:
        """Return the resolved paths that are given for an option such as "--hide", without nested ones. Blocks."""
        return outermost([value for name, value in pairwise(self.options) if name == option])

    def protecting_app(self, app: str, directory: str) -> Confinement:
        """Return a copy that also makes the app's sources in `directory` read-only, if mounts are used. Blocks.

        A later deployment may have put the sources in a directory that the original plan does not protect.
        """
        if not self.uses_mounts:
            return self
        read_only = _repeat("--read-only", policy.app_sources(app, directory))
        return replace(self, options=(*read_only, *self.options))

    def wrap(self, command: Sequence[str]) -> list[str]:
        """Return a command line that runs `command` confined."""
        return exec_limited.command_line(list(self.options), list(command))


NO_CONFINEMENT = Confinement()


def app_directory(config: ClusterConfig, worker_id: str) -> Path:
    """Return the one part of the data directory that a worker's handlers and jobs can change."""
    return Path(config.data_directory, policy.APPS_DIRECTORY, worker_id).absolute()


def releases_directory(config: ClusterConfig, worker_id: str) -> Path:
    """Return where a worker unpacks releases. Its handlers and jobs can read them, but not change them."""
    return Path(config.data_directory, policy.RELEASES_DIRECTORY, worker_id).resolve()


def plan_confinement(config: ClusterConfig, settings: WorkerSettings, source: Path | None, own: Path) -> Confinement:
    """Plan the confinement of a worker's child processes. Blocks, and raises OSError.

    Args:
        source: The file that the configuration came from.
        own: A directory that the child processes can write to although it is beneath a hidden one. It is created.
    """
    needed = policy.needed_paths(config.llm.api_key_file, sys.prefix, *sys.path)
    private = list(policy.spare(policy.secrets_of_worker(config, settings, source), needed))
    secrets = [*private, *filter(None, [config.llm.api_key_file])]

    def plan(options: Sequence[str], variables: dict[str, str], gaps: Sequence[str]) -> Confinement:
        all_gaps = (*gaps, *_describe_missing(settings.hidden_paths))
        return Confinement(tuple(options), tuple(variables.items()), all_gaps, reset_root(own), tuple(secrets))

    if not settings.confine:
        return plan([], {}, [f"{UNCONFINED}, because worker.confine is false"])
    if not kernel.landlock_abi():
        return plan([], {}, find_gaps(0, ""))
    make_private_directory(own.parent)
    make_private_directory(own)
    releases = releases_directory(config, settings.id)
    make_private_directory(releases.parent)
    releases.mkdir(exist_ok=True)
    releases.chmod(0o755)  # For jobs of other accounts, which reach it only through their mounts.
    read_only = policy.code_paths()
    # Every child process is given these paths, so their number should not grow with that of the daemons.
    hidden = without_covered(private) + without_nested(list(policy.spare(policy.secrets_of_account(), needed)))
    secrets += hidden
    options = [*_repeat("--hide", hidden), *_repeat("--read-only", read_only), "--own", str(own)]
    options += ["--show", str(releases)]
    variables = _variables(hidden, own) | _prepare_bytecode_cache()

    # Landlock alone does not cover sockets, and would protect the app's files only by freezing their directory.
    with_mounts = [*options, *_repeat("--hide", policy.service_sockets())]
    with_mounts += [*_repeat("--read-only", policy.app_sources(settings.app)), *MOUNTS]
    # Only an attempt shows whether mounts work: some systems allow the namespace, and then refuse them.
    mount_problem = _try(with_mounts)
    gaps = find_gaps(kernel.landlock_abi(), mount_problem)
    if not mount_problem:
        return plan(with_mounts, variables, gaps)
    # Landlock denies new files in a directory above a protected path, so cron jobs may need another TMPDIR.
    protected = outermost(hidden + read_only)
    for directory in (tempfile.gettempdir(), "/var/tmp", str(own)):
        if os.access(directory, os.W_OK) and not any(
            is_within(path, os.path.realpath(directory)) for path in protected
        ):
            variables["TMPDIR"] = directory
            break
    return plan([*options, "--confine", "landlock"], variables, gaps)


def _describe_missing(hidden_paths: Sequence[str]) -> list[str]:
    """Return a gap for each hidden path that does not exist. It is no error, because machines share the setting."""
    gaps = []
    for path in without_nested([os.path.abspath(os.path.expanduser(each)) for each in hidden_paths]):
        try:
            os.stat(path)
        except FileNotFoundError, NotADirectoryError:
            gaps.append(
                f"worker.hidden_paths names {path}, which does not exist, so it is not hidden; "
                "correct or remove it, or create it and restart the worker"
            )
        except OSError:  # What the worker cannot reach, its handlers cannot either.
            continue
    return gaps


def freeze_for(process_id: int, paths: Iterable[str]) -> bool:
    """Make further paths read-only for a process that is confined with mounts. Return whether that worked. Blocks."""
    return not _try(["--join", str(process_id), *_repeat("--read-only", paths), *MOUNTS])


def _repeat(option: str, paths: Iterable[str | Path]) -> list[str]:
    return [part for path in dict.fromkeys(paths) for part in (option, str(path))]


def _variables(hidden: list[str], own: Path) -> dict[str, str]:
    """Return the environment override that sets HOME to `own` if the real home directory is hidden, or else {}."""
    home = os.path.realpath(os.path.expanduser("~"))
    return {"HOME": str(own)} if any(is_within(home, path) for path in outermost(hidden)) else {}


def _prepare_bytecode_cache() -> dict[str, str]:
    """Create the account's bytecode cache, and return the environment variable that names it, or {} on failure."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"), "coordinator", "app-bytecode")
    try:
        make_private_directory(cache)
        return {BYTECODE_VARIABLE: str(cache)}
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
        gaps.append("handlers and cron jobs can signal the worker; this needs Linux 6.12")
    if mount_problem:
        truncate = " and truncate them" if abi < kernel.TRUNCATE_ABI else ""
        gaps.append(
            f"handlers and cron jobs can list the worker's files, change their modes{truncate} and change the app's"
            " code, and cannot create files directly in a directory above the worker's, because"
            f" mount namespaces are not available ({mount_problem})"
        )
    return tuple(gaps)
