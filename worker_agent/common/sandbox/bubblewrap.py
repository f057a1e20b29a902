"""Build bubblewrap's command line and the programs' environment, and start it. Everything here blocks."""

from __future__ import annotations

import functools
import json
import marshal
import os
import shutil
import subprocess
import sys
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from importlib.util import MAGIC_NUMBER
from pathlib import Path
from typing import NamedTuple

from coordinator.common.config.sdk import SandboxSettings
from worker_agent.base.process import tree
from worker_agent.base.process.restrictions import kernel
from worker_agent.common.sandbox import seccomp
from worker_agent.common.sandbox.mounts import Mounts

WORKSPACE = "/workspace"
PROXY_PORT = 3128
_USER_ID = "1000"
"""The uid and gid inside a sandbox. Not 0: some programs refuse to run as root, and others then try to chown files."""
_CERTIFICATE_VARIABLES = ("SSL_CERT_FILE", "SSL_CERT_DIR", "NODE_EXTRA_CA_CERTS", "REQUESTS_CA_BUNDLE")
_LAUNCHER = "/run/launcher.pyc"
_FILES = {
    "/etc/passwd": f"sandbox:x:{_USER_ID}:{_USER_ID}::{WORKSPACE}:/bin/sh\nnobody:x:65534:65534::/:/bin/false\n",
    "/etc/group": f"sandbox:x:{_USER_ID}:\nnogroup:x:65534:\n",
    "/etc/hosts": "127.0.0.1 localhost sandbox\n::1 localhost\n",
}
_ISOLATION = (
    "--unshare-all",
    "--unshare-user",  # --unshare-all would go on without this namespace if it cannot be created.
    "--disable-userns",  # In a namespace of its own, a program would have capabilities again.
    *("--cap-drop", "ALL"),
    *("--uid", _USER_ID),
    *("--gid", _USER_ID),
    *("--hostname", "sandbox"),
    "--die-with-parent",
    "--new-session",  # Otherwise a program could type into the worker's terminal.
    "--as-pid-1",  # Programs cannot signal process 1, and they all end with it.
    *("--proc", "/proc"),
    *("--dev", "/dev"),
)


class StartedSandbox(NamedTuple):
    """A new sandbox whose first process (launcher.py) is waiting for the worker to apply the resource limits."""

    process: subprocess.Popen[bytes]
    """The `bwrap` process. Its stdin and stdout are connected to the launcher."""
    launcher_id: int
    """The launcher's process id, as the worker sees it."""


class StartError(Exception):
    """The sandbox cannot start. The message says why."""


class Bubblewrap:
    """Starts a worker's sandboxes with `bwrap`, and defines the mounts and environment that they all get."""

    def __init__(self, settings: SandboxSettings, hidden: Iterable[str]) -> None:
        """Compute the mounts. Programs cannot see the `hidden` paths, even those beneath a read-only mount."""
        self._python = os.path.realpath(sys.executable)
        self.secrets = sorted({os.path.realpath(path) for path in hidden})
        self._mounts = Mounts(settings, self.secrets)

    def environment(self) -> dict[str, str]:
        """Return the variables that every program gets."""
        inherited_path = [directory for directory in os.get_exec_path() if self._mounts.includes(directory)]
        search_path = [os.path.dirname(sys.executable), *inherited_path, "/usr/local/bin", "/usr/bin", "/bin"]
        environment = {
            "PATH": ":".join(dict.fromkeys(search_path)),
            "HOME": WORKSPACE,
            "USER": "sandbox",
            "LANG": "C.UTF-8",
            "NODE_USE_ENV_PROXY": "1",
            # Downloads would otherwise be stored with the workspace.
            "XDG_CACHE_HOME": "/tmp/.cache",
            "npm_config_cache": "/tmp/.cache/npm",
            "UV_LINK_MODE": "copy",
            "npm_config_update_notifier": "false",  # With a new cache, npm would advertise an upgrade in every block.
        }
        proxy_url = f"http://127.0.0.1:{PROXY_PORT}"
        proxies = {"http_proxy": proxy_url, "https_proxy": proxy_url, "no_proxy": "localhost,127.0.0.1,::1"}
        # Programs disagree about the case of these names.
        environment |= proxies
        environment |= {name.upper(): value for name, value in proxies.items()}
        for name in _CERTIFICATE_VARIABLES:
            if self._mounts.includes(os.getenv(name, "")):
                environment[name] = os.environ[name]
        return environment

    def start(self, workspace: str, control: int) -> StartedSandbox:
        """Start a sandbox, which is killed when the calling thread ends. Raises StartError or OSError."""
        from worker_agent.common.sandbox.launcher import READY  # It needs Linux.

        program = shutil.which("bwrap")
        if not program:
            raise StartError("bubblewrap is not installed; install it, as with `apt-get install bubblewrap`")
        if os.geteuid() == 0:
            _protect_devices()
        with ExitStack() as stack:
            passed = [control]

            def attach(data: bytes) -> str:
                """Pass data in a file without a name, and return its descriptor as an argument."""
                file = stack.enter_context(open(kernel.create_memory_file("bubblewrap"), "r+b", buffering=0))
                os.pwrite(file.fileno(), data, 0)
                passed.append(file.fileno())
                return str(file.fileno())

            info_descriptor = attach(b"")
            command = [program, *_ISOLATION, "--info-fd", info_descriptor]
            if seccomp.is_supported():
                command += ["--seccomp", attach(seccomp.sandbox_filter())]
            for path, text in _FILES.items():
                command += ["--file", attach(text.encode()), path]
            command += ["--file", attach(_launcher()), _LAUNCHER]
            command += self._mounts.options()
            command += ["--bind", workspace, WORKSPACE]
            command += ["--remount-ro", "/"]
            command += ["--", self._python, "-I", "-S", _LAUNCHER, str(control)]

            process = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                env={},
                pass_fds=passed,
                process_group=0,
            )
            tree.add(process.pid, may_have_children=True)
            assert process.stdout
            first_line = process.stdout.readline()
            if first_line != READY:
                raise _explain_failure(process, first_line)
            info = json.loads(os.pread(int(info_descriptor), 4096, 0))
            return StartedSandbox(process, launcher_id=int(info["child-pid"]))


def _explain_failure(process: subprocess.Popen[bytes], first_line: bytes) -> StartError:
    """Wait for bubblewrap to exit, and return an error with its output on one line."""
    rest, _ = process.communicate()
    output = (first_line + rest).decode(errors="replace")
    reason = " ".join(output.split()) or f"exit status {process.returncode}"
    if "Unknown option" in reason:
        return StartError(f"bubblewrap 0.8 or later is needed ({reason})")
    return StartError(f"bubblewrap cannot start ({reason})")


@functools.cache
def _launcher() -> bytes:
    """Return the launcher as a .pyc file. Compiling it in each sandbox would take 2 ms."""
    source = Path(__file__).with_name("launcher.py").read_bytes()
    code = compile(source, "launcher.py", "exec", optimize=2)
    header = MAGIC_NUMBER + bytes(12)  # Flags, time and size are not checked when the file is run directly.
    return header + marshal.dumps(code)


def _protect_devices() -> None:
    """Make /dev read-only for this thread. The programs of a root worker own /dev/null, and could change its mode."""
    with suppress(PermissionError):  # A container without CAP_SYS_ADMIN has devices of its own.
        kernel.unshare(kernel.CLONE_NEWNS)
        kernel.mount("", "/", kernel.MS_SLAVE | kernel.MS_REC)
        kernel.set_read_only("/dev")
