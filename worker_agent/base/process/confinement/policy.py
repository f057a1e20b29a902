"""Decide which paths handlers and cron jobs may not read or change. The functions here block on the file system."""

from __future__ import annotations

import json
import os
import re
import site
import sys
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import psutil

import coordinator
from coordinator.common.config.document import CONFIG_NAME, resolve_path
from coordinator.common.config.environment import CONFIG_VARIABLE
from coordinator.common.config.settings import ClusterConfig, WorkerSettings
from coordinator.common.config.text_files import read_text
from coordinator.common.config.toml import parse_toml
from coordinator.common.model.errors import ConfigError
from coordinator.common.rpc.locator import CERTIFICATES_VARIABLE, state_directory
from coordinator.common.runtime import lock
from coordinator.common.runtime.sources import SHARED_DATA_DIRECTORIES
from worker_agent.base.process.restrictions.paths import entries_of, is_within

APPS_DIRECTORY = "_apps"
"""The subdirectory of the data directory that has one writable directory per worker, for its handlers and jobs.

The name is not a valid daemon id, so no daemon's data can be there.
"""
RELEASES_DIRECTORY = "_releases"
"""The subdirectory of the data directory that has one directory per worker, for its unpacked releases."""
FILE_VARIABLES = (CERTIFICATES_VARIABLE, "CONSUL_HTTP_TOKEN_FILE", "CONSUL_CLIENT_KEY")
SYSTEM_PATHS = ("/bin", "/boot", "/etc", "/lib", "/lib64", "/run/systemd", "/sbin", "/sys", "/usr", "/var/spool/cron")
LOGIN_PATHS = (
    ".bash_profile",
    ".bashrc",
    ".config/systemd",
    ".local/bin",
    ".profile",
    ".ssh/authorized_keys",
    ".zshrc",
)
"""Paths in the home directory that are made read-only, because they decide what the account later runs unconfined."""
SERVICE_SOCKETS = ("/run/systemd/private", "/run/user/{uid}/bus", "/run/user/{uid}/systemd", "/tmp/tmux-{uid}")
ROOT_SERVICE_SOCKETS = ("/run/dbus/system_bus_socket",)
"""The sockets to hide in addition to SERVICE_SOCKETS if the worker runs as root.

The servers behind both lists start programs for this account, without confinement.
"""
ROOT_PATHS = ("/proc",)
"""The paths to make read-only if the worker runs as root: they hold settings of the kernel and of other processes.

They stay writable for other accounts, which write there to start Chromium's sandbox.
"""
GENERATED_MARKERS = ("quickstart.json", "serve.json", "join.json", "worker.log")
"""Files that show that a directory was created for a daemon, and holds nothing else."""
_DAEMON_COMMAND = re.compile(
    r"([^\0]*/)?python[^\0/]*(\0-\w+)*\0([^\0]*/)?(coordinator|worker-agent|worker_agent\.main)\0"
)
"""Matches the arguments of a master or worker, each followed by a NUL."""


class DaemonFiles(NamedTuple):
    """What a daemon's command line and variables say about where its files are."""

    source: Path
    """Its configuration file, or the record of its join."""
    is_joined: bool = False
    data_directory: str = ""
    """The override of that setting, if any. So is the next field."""
    certificate_directory: str = ""

    def private_paths(self) -> list[Path]:
        """Read the configuration, and return the daemon's private paths."""
        if self.is_joined:
            return _daemon_paths(self.source, Path("data"), Path("certificates"))
        document = {}
        with suppress(ConfigError):
            document = parse_toml(read_text(self.source), str(self.source))

        def setting(section: str, key: str, default: str) -> str:
            table = document.get(section)
            return str(table.get(key, default)) if isinstance(table, dict) else default

        data = Path(self.data_directory or setting("cluster", "data_directory", "data"))
        certificates = Path(self.certificate_directory or setting("security", "directory", "certificates"))
        return [path for path in _daemon_paths(self.source, data, certificates) if os.path.exists(path)]


def secrets_of_worker(config: ClusterConfig, settings: WorkerSettings, source: Path | None) -> list[str]:
    """Return a worker's private paths. `source` is the file that its configuration came from."""
    data = Path(config.data_directory)
    ids = {each.id for each in config.masters} | {each.id for each in (settings, *config.workers)}
    paths = [*_daemon_paths(source, data, Path(config.security.directory)), *(data / each for each in ids if each)]
    paths += [Path(path) for job in config.cron.jobs for _, path in job.secret_files]
    paths += [Path(os.path.expanduser(path)) for path in settings.hidden_paths]
    return [os.path.abspath(path) for path in paths]


def secrets_of_account() -> list[str]:
    """Return the paths to hide for this OS account: its state directory, credentials and daemons' private paths."""
    with suppress(OSError):  # A path that is created later could not be covered.
        state_directory().mkdir(parents=True, exist_ok=True)
    paths = [state_directory(), *(Path(os.environ[name]) for name in FILE_VARIABLES if os.environ.get(name))]
    # The daemons of one machine mostly share their files, which are then read only once.
    locations = set(_locate_running_daemons())
    if os.path.exists(os.environ.get(CONFIG_VARIABLE) or CONFIG_NAME):
        # Where `clusterctl` would find the operator's credentials.
        locations.add(locate_files([], {CONFIG_VARIABLE: os.environ.get(CONFIG_VARIABLE, "")}, Path.cwd()))
    for location in filter(None, locations):
        paths += location.private_paths()
    return [os.path.abspath(os.path.expanduser(path)) for path in paths]


def _locate_running_daemons() -> Iterator[DaemonFiles | None]:
    for process in psutil.process_iter():
        with suppress(psutil.Error, OSError):
            arguments = process.cmdline()
            # Another account's process must not decide what is hidden.
            if _DAEMON_COMMAND.match("\0".join([*arguments, ""])) and process.uids().real == os.getuid():
                yield locate_files(arguments, process.environ(), Path(process.cwd()))


def service_sockets() -> list[str]:
    """Return the existing sockets through which a process could leave its confinement."""
    paths = SERVICE_SOCKETS + (ROOT_SERVICE_SOCKETS if os.geteuid() == 0 else ())
    return list(filter(os.path.exists, (path.format(uid=os.geteuid()) for path in paths)))


def locate_files(arguments: list[str], environment: Mapping[str, str], directory: Path) -> DaemonFiles | None:
    """Return where a daemon keeps its files, if it was started with these arguments and variables in `directory`. Pure.

    Return None if they are in the account's state directory.
    """
    options = dict(pairwise(part for argument in arguments for part in argument.split("=", 1)))
    joined = options.get("--dir") or environment.get("WORKER_AGENT_DIR")
    if joined:
        return DaemonFiles(directory / joined / "join.json", is_joined=True)
    if "--join" in options or "WORKER_AGENT_JOIN" in environment:
        return None
    return DaemonFiles(
        directory / (options.get("--config") or environment.get(CONFIG_VARIABLE) or CONFIG_NAME),
        data_directory=environment.get("CLUSTER__CLUSTER__DATA_DIRECTORY", ""),
        certificate_directory=environment.get("CLUSTER__SECURITY__DIRECTORY", ""),
    )


def _daemon_paths(source: Path | None, data: Path, certificates: Path) -> list[Path]:
    paths = []
    if source is not None:
        source = source.absolute()
        data = resolve_path(source.parent, data)
        certificates = resolve_path(source.parent, certificates)
        paths = [source]
        if any(os.path.exists(source.parent / marker) for marker in GENERATED_MARKERS):
            paths += [source.parent, source.parent / "logs"]
        paths += filter(os.path.exists, (source.with_name(name) for name in ("master.env", "worker.env")))
        with suppress(OSError, ValueError, LookupError, TypeError):  # Written by `clusterctl nodes join`.
            paths.append(Path(json.loads(source.with_name("operator.json").read_bytes())["certificate_directory"]))
    # The parts stay hidden if the app shares one of the directories; see `spare`.
    parts = [data / name for name in SHARED_DATA_DIRECTORIES]
    with suppress(OSError):
        parts += [*(file.parent for file in data.glob(f"*/{lock.FILE_NAME}")), *certificates.glob("*.key")]
        parts += data.glob("*/shards")  # It may be a link to another disk.
    return [*paths, data, certificates, *parts]


def needed_paths(*more: str) -> list[str]:
    """Return the paths that an app cannot work without, resolved."""
    return [os.path.realpath(path) for path in (os.getcwd(), tempfile.gettempdir(), *more) if path]


def spare(paths: Iterable[str], needed: list[str]) -> Iterator[str]:
    """Yield `paths`, but replace a directory that holds a needed path by its other entries."""
    for path in paths:
        real = os.path.realpath(path)
        if not any(is_within(each, real) for each in needed):
            yield path
        elif real not in needed:
            yield from spare((entry for entry in entries_of(real) if not os.path.islink(entry)), needed)


def code_paths() -> list[str]:
    """Return the paths to make read-only, because the worker or its account executes what is in them.

    They include the worker's whole import path, even the app's or the working directory: Python imports
    `sitecustomize` and optional modules from any entry.
    """
    paths = [*SYSTEM_PATHS, *(ROOT_PATHS if os.geteuid() == 0 else ())]
    paths += filter(os.path.exists, (os.path.expanduser(f"~/{name}") for name in LOGIN_PATHS))
    paths += [*coordinator.__path__, str(Path(__file__).parents[3]), *site.getsitepackages()]
    for prefix in {sys.prefix, sys.base_prefix}:
        paths += [os.path.join(prefix, name) for name in ("bin", "lib", "lib64", "pyvenv.cfg")]
    for optional in (site.ENABLE_USER_SITE and site.getusersitepackages(), sys.pycache_prefix):
        if optional:
            with suppress(OSError):  # Otherwise a handler could create it.
                os.makedirs(optional, exist_ok=True)
            paths.append(os.path.abspath(optional))
    paths = list(spare(paths, needed_paths()))
    for entry in map(os.path.abspath, sys.path):
        if not any(is_within(os.path.realpath(entry), os.path.realpath(path)) for path in paths):
            with suppress(OSError):  # Otherwise a handler could create it.
                _reserve(entry)
        paths.append(entry)
    return paths


def _reserve(entry: str) -> None:
    if entry.endswith(".__path_hook__"):  # From `pip install -e`. A directory would take the place of its import hook.
        Path(entry).touch(exist_ok=False)
    else:
        os.makedirs(entry, exist_ok=True)


def app_sources(app: str, directory: str = ".") -> list[str]:
    """Return the files that importing the app's module runs first. Other files beside them may be the app's data."""
    names = app.partition(":")[0].split(".")
    stems = [os.path.join(root, *names[:end]) for root in (directory, *sys.path) for end in range(1, len(names) + 1)]
    files = [os.path.abspath(stem + suffix) for stem in stems for suffix in (".py", "/__init__.py")]
    return list(filter(os.path.isfile, dict.fromkeys(files))) if app else []
