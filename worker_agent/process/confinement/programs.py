"""Confine each program that a handler process starts, and keep its tools from changing the code that it imports.

Every child enters a Landlock domain of its own between fork and exec. It cannot signal or inspect the handler process
or that process's other children, and cannot write where the handler process imports from. The child of a task is also
kept from the files of other tasks (private.py), and from their modes and times (../supervision/calls.py).
"""

from __future__ import annotations

import _posixsubprocess
import errno
import os
import re
import resource
import subprocess
import sys
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from worker_agent.process import exec_limited
from worker_agent.process.bytecode import BYTECODE_VARIABLE
from worker_agent.process.confinement.private import reachable_paths, shared_paths
from worker_agent.process.restrictions import kernel, landlock, seccomp
from worker_agent.process.restrictions.paths import is_within, outermost
from worker_agent.process.supervision.calls import start_answering
from worker_agent.process.supervision.listeners import find_obstacle, send_listener
from worker_agent.process.supervision.marks import set_mark
from worker_agent.process.tracing.client import submit_to_tracer

_CODE = re.compile(r"\.(py|pyc|so)(/|$)")
_WORKSPACE_MODULE = "worker_agent.sdk.workspace.tree"
"""Its paths are relative to a workspace's directories, which an audit event does not show."""
_ENVIRONMENT_INDEX, _PREEXEC_INDEX = 5, 21
"""The positions of the environment and `preexec_fn` among the arguments of `fork_exec`."""


class Programs:
    """The rules for this process's children and file tools."""

    def __init__(
        self,
        temporary: str,
        private_paths: Callable[[], list[str]],
        tracer: Callable[[str], int | None] = lambda _: None,
    ) -> None:
        """Take this process's temporary directory.

        Args:
            private_paths: Returns the calling task's directories.
            tracer: Takes the first of them, and returns the sender for `submit_to_tracer` if the task is measured.
        """
        self._tracer = tracer
        self._code: list[str] = []
        self._temporary = temporary
        self._private_paths = private_paths
        self._is_task_fork = False
        """Such a process passes its rules on, and cannot list the directories that it would need to build them."""
        self._bytecode = os.environ.get(BYTECODE_VARIABLE, "")
        self._sender = None if find_obstacle() else start_answering(partial(shared_paths, temporary))

    def protect_import_path(self) -> None:
        """Protect the entries of `sys.path` that no mount protects. Call it again after the path has changed."""
        self._code = outermost([*self._code, *filter(_is_writable, map(os.path.abspath, sys.path))])

    def confine_children(self) -> None:
        """Make each way in which Python starts a process confine it."""
        # The parent must know of the task's directory to remove it. uvloop runs these hooks too.
        os.register_at_fork(before=self._private_paths, after_in_child=self._confine)
        fork_exec = partial(self._fork_exec, _posixsubprocess.fork_exec)
        vars(_posixsubprocess).update(fork_exec=fork_exec)
        vars(subprocess).update(_fork_exec=fork_exec, _USE_POSIX_SPAWN=False)
        spawn = partial(self._spawn, os.posix_spawn)
        vars(os).update(system=_system, posix_spawn=spawn, posix_spawnp=spawn)
        if uvloop := sys.modules.get("uvloop"):
            for name in ("subprocess_exec", "subprocess_shell"):
                setattr(uvloop.Loop, name, self._with_environment(getattr(uvloop.Loop, name)))

    def guard_file_tools(self) -> None:
        """Make Python code in this process fail to create or change a module. Other files stay writable."""
        if self._code:
            sys.addaudithook(self._check)

    @property
    def _writable(self) -> list[str]:
        """The exceptions to the protected paths. An app in / would otherwise cost its programs /dev/null."""
        return [self._temporary, *(["/dev"] if "/" in self._code else [])]

    def _rules(self) -> dict[str, list[str]]:
        """Return the paths for a new child, by their option of exec_limited.py."""
        if self._is_task_fork:
            return {}
        private = self._private_paths()
        rules = {"--read-only": self._code, "--own": [*self._writable, *private]}
        if private:
            rules["--readable"], rules["--writable"] = reachable_paths(self._temporary, private)
        return rules

    def _confine(self) -> None:
        try:
            rules = self._rules()
            rulesets = [landlock.build_ruleset([], rules.get("--read-only", []), rules.get("--own", []))]
            if "--writable" in rules:
                temporary, *workspace = self._private_paths()
                readable, writable = rules["--readable"], rules["--writable"]
                rulesets.append(landlock.build_allow_list(readable, writable, covers_sockets=bool(workspace)))
                os.environ["TMPDIR"], self._is_task_fork = temporary, True
            for ruleset in rulesets:
                landlock.enforce(ruleset)
            seccomp.enforce()  # The inherited filter allows changing the handler process's limits.
            if "--writable" in rules:
                self._supervise()
        except BaseException as error:  # Python would ignore it, and start the program.
            os.write(2, f"{exec_limited.CONFINE_ERROR}{error}\n".encode())
            os._exit(exec_limited.NOT_STARTED_STATUS)

    def _supervise(self) -> None:
        # The handler process reads the arguments of a fork's calls. Landlock still keeps all programs out of it.
        resource.setrlimit(resource.RLIMIT_CORE, (0, resource.getrlimit(resource.RLIMIT_CORE)[1]))
        kernel.set_dumpable(True)
        temporary, *workspace = self._private_paths()
        set_mark(temporary)
        if tracer := self._tracer(temporary):
            submit_to_tracer(tracer)
        if self._sender is not None and not workspace:  # A workspace has its own supervisor.
            send_listener(self._sender, temporary, seccomp.supervise(in_workspace=False))

    def _environment(self, given: Mapping[Any, Any]) -> dict[str, str]:
        """Set TMPDIR to the task's directory, unless the caller has chosen another."""
        environment = {os.fsdecode(name): os.fsdecode(value) for name, value in given.items()}
        if environment.get("TMPDIR", self._temporary) == self._temporary and (private := self._private_paths()):
            environment["TMPDIR"] = private[0]
        return environment

    def _with_environment(self, start: Callable[..., Any]) -> Callable[..., Any]:
        def wrapper(*arguments: Any, env: Any = None, **options: Any) -> Any:
            return start(*arguments, env=None if env is None else self._environment(env), **options)

        return wrapper

    def _fork_exec(self, original: Callable[..., int], *given: Any) -> int:
        arguments = list(given)
        if (entries := arguments[_ENVIRONMENT_INDEX]) is not None:
            environment = self._environment(dict(entry.split(b"=", 1) for entry in entries))
            arguments[_ENVIRONMENT_INDEX] = [os.fsencode(f"{name}={value}") for name, value in environment.items()]
        # Python runs its fork hooks only if there is a `preexec_fn`.
        arguments[_PREEXEC_INDEX] = arguments[_PREEXEC_INDEX] or (lambda: None)
        return original(*arguments)

    def _spawn(self, spawn: Callable[..., int], path: str, argv: list[str], env: Any, **options: Any) -> int:
        parts = [part for option, paths in self._rules().items() for each in paths for part in (option, each)]
        if self._sender is not None and "--writable" in parts:
            parts += ["--supervisor", f"{self._sender}={self._private_paths()[0]}"]
            if tracer := self._tracer(self._private_paths()[0]):
                parts += ["--tracer", str(tracer)]
            inherit = [(os.POSIX_SPAWN_DUP2, each, each) for each in (self._sender, tracer) if each]
            options["file_actions"] = [*inherit, *(options.get("file_actions") or ())]
        command = exec_limited.command_line([*parts, "--confine", "landlock"], [path, *argv[1:]])
        return spawn(command[0], command, self._environment(os.environ if env is None else env), **options)

    def _check(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open":
            if isinstance(arguments[0], int) or not arguments[2] & (os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC):
                return
            paths = arguments[:1]
        elif event in ("os.rename", "os.link", "os.symlink"):
            paths = arguments[:2]
        elif event in ("os.remove", "os.truncate") and not isinstance(arguments[0], int):
            paths = arguments[:1]
        else:
            return
        is_wrapped = sys._getframe(1).f_code.co_name == "holding_links"
        if sys._getframe(1 + is_wrapped).f_globals.get("__name__") == _WORKSPACE_MODULE:
            return
        for path in map(os.fsdecode, paths):
            if self._bytecode and path.startswith(self._bytecode) and is_within(os.path.realpath(path), self._bytecode):
                continue  # It is signed.
            entry = os.path.join(os.path.realpath(os.path.dirname(path)), os.path.basename(path))
            if event == "os.remove" and arguments[1] != -1:  # It is relative to some other directory.
                continue
            for each in (entry, os.path.realpath(path)):
                if self._is_code_path(each) and (_CODE.search(each) or _may_bring_code(event, arguments)):
                    raise PermissionError(errno.EACCES, "A handler may not change the code in its import path", path)

    def _is_code_path(self, path: str) -> bool:
        return not is_within(path, self._temporary) and any(is_within(path, each) for each in self._code)


def _may_bring_code(event: str, arguments: tuple[Any, ...]) -> bool:
    """A link or a moved directory can add a whole package."""
    if event == "os.rename":
        source = os.fsdecode(arguments[0])
        return os.path.islink(source) or any(_CODE.search(name) for *_, names in os.walk(source) for name in names)
    return event == "os.symlink"


def _is_writable(path: str) -> bool:
    while not os.path.exists(path):
        path = os.path.dirname(path)
    return not os.statvfs(path).f_flag & os.ST_RDONLY


def _system(command: str) -> int:
    status = subprocess.call(command, shell=True, close_fds=False)
    return -status if status < 0 else status << 8
