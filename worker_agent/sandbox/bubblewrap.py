"""Decide what a sandbox contains, and start bubblewrap. The functions here block on the file system."""

from __future__ import annotations

import functools
import glob
import json
import marshal
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, suppress
from importlib.util import MAGIC_NUMBER
from pathlib import Path

from coordinator.common.config.sdk import SandboxSettings
from worker_agent.process.restrictions import kernel, seccomp
from worker_agent.process.restrictions.paths import is_within, route

WORKSPACE = "/workspace"
PROXY_PORT = 3128
_USER_ID = "1000"
"""Not 0, because some programs refuse to run as root, and others then try to change the owners of files."""
_SYSTEM = ("/usr", "/bin", "/sbin", "/lib", "/lib32", "/lib64")
_ETC = (
    *("alternatives", "ld.so.cache", "localtime", "os-release", "protocols", "services", "mime.types"),
    *("ssl/certs", "ssl/cert.pem", "ssl/openssl.cnf", "ca-certificates/extracted", "pki/ca-trust", "pki/tls/certs"),
    *("crypto-policies", "fonts", "chromium.d", "java-*", "ImageMagick-*", "libreoffice", "texmf", "R"),
)
"""What installed software needs from /etc. The rest can hold credentials, as /etc/ssl/private and /etc/pip.conf do."""
_NOT_SOFTWARE = ("/usr/src", "/usr/local/src", "/usr/local/etc")
"""Images often keep the app and its settings here."""
_PYTHON = ("bin", "lib", "lib64", "include", "pyvenv.cfg")
"""Not the whole prefix, which may be the app's directory."""
_CERTIFICATE_VARIABLES = ("SSL_CERT_FILE", "SSL_CERT_DIR", "NODE_EXTRA_CA_CERTS", "REQUESTS_CA_BUNDLE")
_LAUNCHER = "/run/launcher.pyc"
_FILES = {
    "/etc/passwd": f"sandbox:x:{_USER_ID}:{_USER_ID}::{WORKSPACE}:/bin/sh\nnobody:x:65534:65534::/:/bin/false\n",
    "/etc/group": f"sandbox:x:{_USER_ID}:\nnogroup:x:65534:\n",
    "/etc/hosts": "127.0.0.1 localhost sandbox\n::1 localhost\n",
}
_ISOLATION = (
    *("--unshare-all", "--unshare-user", "--disable-userns", "--cap-drop", "ALL", "--uid", _USER_ID, "--gid", _USER_ID),
    *("--hostname", "sandbox", "--die-with-parent", "--new-session", "--as-pid-1", "--proc", "/proc", "--dev", "/dev"),
)


class StartError(Exception):
    """The sandbox cannot start. The message says why."""


class Bubblewrap:
    """The contents of all sandboxes of one worker."""

    def __init__(self, settings: SandboxSettings, hidden: Iterable[str]) -> None:
        """Take the paths that stay hidden even if they are beneath a read-only one."""
        self._settings = settings
        self._python = os.path.realpath(sys.executable)
        self.secrets = sorted({os.path.realpath(path) for path in hidden})
        prefixes = (sys.prefix, sys.base_prefix, os.path.dirname(os.path.dirname(self._python)))
        wanted = [*_SYSTEM, *(path for name in _ETC for path in glob.glob(f"/etc/{name}")), sys.executable]
        wanted += [os.path.join(prefix, name) for prefix in prefixes for name in _PYTHON]
        wanted += [os.path.abspath(os.path.expanduser(path)) for path in settings.read_only_paths]
        wanted = list(filter(os.path.exists, wanted))
        self._mounts: list[str] = []
        for path in sorted(set(map(os.path.realpath, wanted)), key=len):
            covers = [each for each in _NOT_SOFTWARE if is_within(path, each)]
            if not any(is_within(path, top) and all(is_within(top, each) for each in covers) for top in self._mounts):
                self._mounts.append(path)
        links = {entry for path in wanted for entry in route(path) if os.path.islink(entry)}
        self._links = {link: os.readlink(link) for link in sorted(links) if not self._is_mounted(link)}

    def environment(self) -> dict[str, str]:
        """Return the variables that every program gets."""
        programs = [os.path.dirname(sys.executable), *filter(self._is_mounted, os.get_exec_path())]
        proxy, local = f"http://127.0.0.1:{PROXY_PORT}", "localhost,127.0.0.1,::1"
        proxies = {"http_proxy": proxy, "https_proxy": proxy, "no_proxy": local}
        given = {name: os.environ[name] for name in _CERTIFICATE_VARIABLES if self._is_mounted(os.getenv(name, ""))}
        return {
            "PATH": ":".join(dict.fromkeys([*programs, "/usr/local/bin", "/usr/bin", "/bin"])),
            **{"HOME": WORKSPACE, "USER": "sandbox", "LANG": "C.UTF-8", "NODE_USE_ENV_PROXY": "1"},
            # Downloads would otherwise be stored with the workspace.
            **{"XDG_CACHE_HOME": "/tmp/.cache", "npm_config_cache": "/tmp/.cache/npm", "UV_LINK_MODE": "copy"},
            "npm_config_update_notifier": "false",  # With a new cache, npm would advertise an upgrade in every block.
            **proxies,
            **{name.upper(): value for name, value in proxies.items()},
            **given,
        }

    def start(self, workspace: str, control: int) -> tuple[subprocess.Popen[bytes], int]:
        """Start a sandbox, which is killed when the calling thread ends. Raises StartError or OSError.

        Returns:
            Bubblewrap's process, whose pipes lead to the launcher, and the launcher's process id.
        """
        from worker_agent.sandbox.launcher import READY  # It needs Linux.

        if not (program := shutil.which("bwrap")):
            raise StartError("bubblewrap is not installed; install it, as with `apt-get install bubblewrap`")
        if os.geteuid() == 0:
            _protect_devices()
        with ExitStack() as stack:
            passed = [control]

            def attach(data: bytes) -> str:
                file = stack.enter_context(tempfile.TemporaryFile(buffering=0))
                os.pwrite(file.fileno(), data, 0)
                passed.append(file.fileno())
                return str(file.fileno())

            options = [*_ISOLATION, "--info-fd", (report := attach(b""))]
            options += ["--seccomp", attach(seccomp.sandbox_filter())] if seccomp.is_supported() else []
            options += [part for path, text in _FILES.items() for part in ("--file", attach(text.encode()), path)]
            options += ["--file", attach(_launcher()), _LAUNCHER]
            options += [*self._file_system(), "--bind", workspace, WORKSPACE, "--remount-ro", "/"]
            command = [program, *options, "--", self._python, "-I", "-S", _LAUNCHER, str(control)]
            pipe = subprocess.PIPE
            process = subprocess.Popen(
                command, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, env={}, pass_fds=passed, process_group=0
            )
            assert process.stdout
            if (line := process.stdout.readline()) != READY:
                reason = " ".join((line + process.communicate()[0]).decode(errors="replace").split())
                if "Unknown option" in reason:
                    raise StartError(f"bubblewrap 0.8 or later is needed ({reason})")
                raise StartError(f"bubblewrap cannot start ({reason or f'exit status {process.returncode}'})")
            return process, int(json.loads(os.pread(int(report), 4096, 0))["child-pid"])

    def _file_system(self) -> list[str]:
        # These files take memory, so leave room for the programs.
        options = ["--size", str(self._settings.memory_bytes_max // 2), "--tmpfs", "/tmp"]
        options += ["--size", str(self._settings.memory_bytes_max // 4), "--tmpfs", "/dev/shm"]
        options += ["--symlink", "/tmp", "/var/tmp"]
        hidden = *self.secrets, *_NOT_SOFTWARE, os.path.realpath(tempfile.gettempdir())
        covered: list[str] = []
        above: list[str] = []
        for path in sorted({*self._mounts, *filter(os.path.exists, hidden)}, key=len):
            nearest = next((top for top in reversed(above) if is_within(path, top)), None)
            if path not in hidden:
                options += ["--ro-bind-try", path, path]
            elif nearest and nearest not in covered:
                options += ["--tmpfs", path] if os.path.isdir(path) else ["--ro-bind", os.devnull, path]
                covered.append(path)
            else:
                continue
            above.append(path)
        options += [part for link, target in self._links.items() for part in ("--symlink", target, link)]
        # Root owns the entries of /proc, and a change of their modes would apply to the whole machine.
        frozen = [*filter(os.path.isdir, covered), "/dev", *(["/proc"] if os.geteuid() == 0 else [])]
        return options + _repeat("--remount-ro", frozen)

    def _is_mounted(self, path: str) -> bool:
        return any(is_within(path, top) for top in self._mounts)


def _repeat(option: str, paths: Sequence[str]) -> list[str]:
    return [part for path in paths for part in (option, path)]


@functools.cache
def _launcher() -> bytes:
    """Return the launcher as a .pyc file. Compiling it in each sandbox would take 2 ms."""
    source = Path(__file__).with_name("launcher.py").read_bytes()
    return MAGIC_NUMBER + bytes(12) + marshal.dumps(compile(source, "launcher.py", "exec", optimize=2))


def _protect_devices() -> None:
    """Make /dev read-only for this thread. The programs of a root worker own /dev/null, and could change its mode."""
    with suppress(PermissionError):  # A container without CAP_SYS_ADMIN has devices of its own.
        kernel.unshare(kernel.CLONE_NEWNS)
        kernel.mount("", "/", kernel.MS_SLAVE | kernel.MS_REC)
        kernel.set_read_only("/dev")
