"""Decide what the programs of a task can reach, so that no directory is open to the programs of two users.

Each handler process has a temporary directory. Its worker creates and removes it, and its tasks' directories are in it.
"""

from __future__ import annotations

import glob
import hashlib
import json
import os
import stat
import sys
import tempfile
from contextlib import suppress

from coordinator.common.runtime.files import remove_tree
from worker_agent.process.restrictions.paths import all_except, entries_of, is_within, outermost

SHARED_VARIABLE = "APP_SHARED_PATHS"
"""`worker.shared_paths`, as JSON."""
KEY_FILE_VARIABLE = "APP_KEY_FILE"
"""`llm.api_key_file`, which the handler process needs and the programs of a workspace may not read."""
SYSTEM_DIRECTORIES = ("/usr", "/bin", "/sbin", "/lib", "/lib64", "/etc", "/opt", "/nix/store", "/snap", "/sys")
_SYSTEM_DATA = ("/etc/resolv.conf", "/var/cache/fontconfig", "/var/lib/ca-certificates")
"""The first is often a link into /run."""
_SERVICE_SETTINGS = "/etc/fleet-coordinator"
"""Where the systemd units of tools/deploy keep the worker's environment."""
PUBLIC_DIRECTORIES = ("/tmp", "/var/tmp", "/dev/shm", "/dev/mqueue")
_TERMINALS = ("/dev/pts", "/dev/tty", "/dev/console")
"""The account's terminals include those of other users' programs, and perhaps an operator's."""
_PREFIX = "fleet-tmp-"
"""The hyphens keep a directory from being imported."""


def claim_prefix(parent: str, worker: str) -> str:
    """Return how the temporary directories of a worker's processes start, and remove those of its previous run."""
    prefix = os.path.join(os.path.realpath(parent), _PREFIX + hashlib.sha256(os.fsencode(worker)).hexdigest()[:8])
    for path in glob.glob(f"{glob.escape(prefix)}*"):
        if os.lstat(path).st_uid == os.geteuid():
            remove_tree(path)
    return prefix


def create_directory(prefix: str) -> str:
    """Create the temporary directory of a handler process. Raises OSError."""
    return tempfile.mkdtemp(prefix=os.path.basename(prefix), dir=os.path.dirname(prefix))


def shared_paths(temporary: str) -> list[str]:
    """Return the parts of `worker.shared_paths` that programs can change. `temporary` is this process's directory."""
    listed = _listed_paths(_public_directories(temporary))
    code = outermost(sys.path) if listed else []
    return [each for path in listed if not any(is_within(path, top) for top in code) for each in all_except(code, path)]


def reachable_paths(temporary: str, private: list[str]) -> tuple[list[str], list[str]]:
    """Return what a task's program can read, and what it can also change.

    Args:
        temporary: The directory of the handler process.
        private: The temporary directory of the task, and then its workspace if that is open.
    """
    public = _public_directories(temporary)
    devices = [path for path in _without(public, ["/dev"]) if not path.startswith(_TERMINALS)]
    writable = [*devices, *_listed_paths(public), *private]
    if len(private) > 1:
        return [*_installed_software(public), "/proc"], writable
    # The app and its tools may be installed in a public directory.
    needed = [".", os.path.expanduser("~"), sys.prefix, sys.base_prefix, *sys.path, *os.get_exec_path()]
    needed = [path for path in set(map(os.path.realpath, needed)) if any(is_within(path, each) for each in public)]
    return _without([*public, "/dev"], ["/", *needed]), [*writable, "/proc"]


def _public_directories(temporary: str) -> list[str]:
    return sorted({os.path.realpath(path) for path in (*PUBLIC_DIRECTORIES, os.path.dirname(temporary))})


def _listed_paths(public: list[str]) -> list[str]:
    return _without(public, outermost(json.loads(os.environ.get(SHARED_VARIABLE, "[]"))))


def _installed_software(public: list[str]) -> list[str]:
    """Return the system's directories, Python's, and those on PATH, without the app's data and secrets."""
    data = [*public, *map(os.path.realpath, (".", os.path.expanduser("~"), os.path.expanduser("~/.local")))]
    programs = [os.path.realpath(path) for path in os.get_exec_path() if os.path.isabs(path)]
    # A program's libraries are beside its directory: in PREFIX/lib for PREFIX/bin, and in node_modules for its .bin.
    # Without a `lib`, as in ~/.cargo, what is beside it is more likely settings and credentials.
    prefixes = [os.path.dirname(path) for path in programs if _has_libraries(path)]
    wanted = map(os.path.realpath, (*programs, *prefixes, sys.prefix, sys.base_prefix, *sys.path, *_SYSTEM_DATA))
    paths = [path for path in wanted if not any(is_within(each, path) for each in data)]
    if key_file := os.environ.get(KEY_FILE_VARIABLE):
        data.append(os.path.realpath(key_file))
    data.append(_SERVICE_SETTINGS)
    for path in entries_of("/etc"):
        with suppress(OSError):
            if not os.lstat(path).st_mode & stat.S_IROTH:  # A worker that is root owns /etc/shadow.
                data.append(path)
    system = [path for path in map(os.path.realpath, SYSTEM_DIRECTORIES) if path not in data]
    return [each for path in {*system, *paths} for each in all_except(data, path)]


def _has_libraries(programs: str) -> bool:
    return programs.endswith("/.bin") or (programs.endswith("/bin") and os.path.isdir(f"{programs}/../lib"))


def _without(public: list[str], directories: list[str]) -> list[str]:
    """Cover `directories`, but not the public ones beneath them, nor the directory of any handler process."""
    paths = []
    for directory in directories:
        # A rule for the whole of /tmp would also cover the directories of later processes.
        entries = entries_of(directory) if directory in public else []
        excluded = [path for path in entries if os.path.basename(path).startswith(_PREFIX)]
        paths += all_except([*excluded, *(path for path in public if path != directory)], directory)
    return paths
