"""Create the tools' virtual environments with uv. Uses only the standard library.

Environments live in `${XDG_CACHE_HOME:-~/.cache}/coordinator/environments`, named by a digest of their inputs. A stamp
file is written last, so an interrupted installation is detected and repeated. The development environment uses the
checkout in place. The runtime environment has its own copy, so updating the checkout cannot break a running worker.
"""

from __future__ import annotations

import ast
import contextlib
import hashlib
import importlib.util
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
LOCK_NAME = "requirements.lock"
STAMP_NAME = "complete"
UNUSED_DAYS_MAX = 14
PROCESSES = Path("/proc")
UV_VARIABLES = {
    "index-url": "UV_INDEX_URL",
    "extra-index-url": "UV_EXTRA_INDEX_URL",
    "find-links": "UV_FIND_LINKS",
    "trusted-host": "UV_INSECURE_HOST",
    "cert": "SSL_CERT_FILE",
    "client-cert": "SSL_CLIENT_CERT",
    "proxy": "ALL_PROXY",
    "timeout": "UV_HTTP_TIMEOUT",
    "default-timeout": "UV_HTTP_TIMEOUT",
}
"""The uv equivalents of pip's settings. Variables, unlike arguments, keep index passwords out of `ps`."""


class InstallError(Exception):
    """An installation failed. The message is one line."""


def cache_directory() -> Path:
    """Return the directory for environments and downloaded servers."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache").absolute() / "coordinator"


def source_files(root: Path) -> list[Path]:
    """List the files that the package is built from, in a stable order."""
    paths = [root / name for name in ("pyproject.toml", "README.md", "LICENSE")]
    paths += sorted(path for package in ("coordinator", "worker_agent") for path in (root / package).rglob("*"))
    return [path for path in paths if path.is_file() and "__pycache__" not in path.parts]


def environment_name(root: Path, develop: bool) -> str:
    """Return a name that changes whenever the environment must be rebuilt."""
    if develop:
        python_and_root = repr((sys.version, sys.platform, sys.executable, root))
        return "develop-" + _digest(root, [root / LOCK_NAME, root / "pyproject.toml"], python_and_root)
    # One Python has many paths: python3, python3.14, and one in each virtual environment.
    python = repr((sys.version, sys.platform, os.path.realpath(sys.base_prefix)))
    return _runtime_prefix(root) + hashlib.sha256(python.encode()).hexdigest()[:6]


def _runtime_prefix(root: Path) -> str:
    """Return how the names of this checkout's runtime environments begin, whatever their Python."""
    return f"run-{_digest(root, [root / LOCK_NAME, *source_files(root)])}-"


def _digest(root: Path, paths: Sequence[Path], other_inputs: str = "") -> str:
    digest = hashlib.sha256(other_inputs.encode())
    for path in paths:
        digest.update(path.relative_to(root).as_posix().encode() + b"\0" + path.read_bytes() + b"\0")
    return digest.hexdigest()[:16]


def find_runtime_environment(root: Path, directory: Path) -> Path | None:
    """Return a working runtime environment of this checkout, whichever Python has created it."""
    for stamp in sorted(directory.glob(f"{_runtime_prefix(root)}*/{STAMP_NAME}")):
        with contextlib.suppress(OSError, InstallError):  # Its Python may have been removed or replaced since.
            run([python_of(stamp.parent), "-I", "-c", "import coordinator"], "checking an environment")
            return stamp.parent
    return None


def find_active_clusterctl(extra: str = "") -> Path | None:
    """Return the `clusterctl` of the Python that the user has activated or named, if that has the package and `extra`.

    A search of the PATH could find Kubernetes' program of the same name.
    """
    pythons = [sys.executable]
    # The launchers prefer Python 3.14, which may be outside the active environment.
    if not os.environ.get("PYTHON"):
        pythons.insert(0, "python3")
    script = "from coordinator.local.daemons import program; print(program('clusterctl'))"
    if extra:
        script += f"; from coordinator.common.model.extras import check_extra; check_extra({extra!r}, 'this tool')"
    for python in pythons:
        with contextlib.suppress(OSError, InstallError):
            # Without -P, a checkout in the current directory would pass for an installation.
            return Path(run([python, "-P", "-c", script], "looking for an installation").strip())
    return None


def python_of(environment: Path) -> Path:
    """Return an environment's interpreter."""
    return environment / ("Scripts/python.exe" if os.name == "nt" else "bin/python")


def run(command: Sequence[str | Path], what: str, variables: Mapping[str, str] | None = None) -> str:
    """Run a command without the caller's import paths and return its output. Raises InstallError."""
    inherited = {name: value for name, value in os.environ.items() if name not in ("PYTHONPATH", "PYTHONHOME")}
    done = subprocess.run(command, env={**inherited, **(variables or {})}, capture_output=True, text=True, check=False)
    if done.returncode:
        output = " ".join((done.stderr or done.stdout).split())
        reason = output[max(0, output.lower().find("error:")) :]
        raise InstallError(f"{what} failed (exit status {done.returncode}): {reason}")
    return done.stdout


def uv_settings(pip_config: str) -> tuple[list[str], dict[str, str]]:
    """Translate the output of `pip config list` into arguments and variables for uv, which ignores pip's settings."""
    # Like pip, consider every index and trust the system's certificates.
    variables = {"UV_INDEX_STRATEGY": "unsafe-best-match", "UV_SYSTEM_CERTS": "1"}
    arguments: list[str] = []
    for section in ("global.", "install.", ":env:."):  # In increasing precedence.
        for line in pip_config.splitlines():
            name, _, quoted = line.removeprefix(section).partition("=")
            if name == "no-index":
                arguments = ["--no-index"] if ast.literal_eval(quoted).lower() in ("1", "true", "yes", "on") else []
            elif name in UV_VARIABLES and (words := ast.literal_eval(quoted).split()):
                if name == "find-links":  # pip skips a missing directory, whereas uv fails.
                    words = [",".join(word for word in words if "://" in word or os.path.exists(word))]
                elif name.endswith("timeout"):
                    words = [str(max(1, round(float(words[0]))))]
                variables[UV_VARIABLES[name]] = " ".join(words)
    explicit = {name for name in os.environ if name.startswith("UV_")}
    return arguments, {name: value for name, value in variables.items() if value and name not in explicit}


def run_uv(
    root: Path, arguments: Sequence[str | Path], what: str, subcommand: str = "pip", *, main_index_only: bool = False
) -> None:
    """Run `uv SUBCOMMAND ARGUMENTS` with pip's index and certificate settings. Downloads uv on first use."""
    pip = _find_pip()
    if pip is None:
        uv, pip_config = shutil.which("uv"), ""
    else:
        directory = _install_uv(root, pip)
        uv = shutil.which("uv", path=os.pathsep.join(str(directory / name) for name in ("bin", "Scripts")))
        pip_config = run([*pip, "config", "list"], "reading pip's settings")
    if uv is None:
        raise InstallError(f"{sys.executable} has no pip; install pip or uv")
    options, variables = uv_settings(pip_config)
    if main_index_only:
        variables.pop("UV_EXTRA_INDEX_URL", None)
        variables.pop("UV_FIND_LINKS", None)
    run([uv, subcommand, *arguments, "--quiet", *options], what, variables)


def locked_requirements(root: Path) -> list[str]:
    """Return each requirement of the lock file as one line: `NAME==VERSION [; MARKER] --hash=... --hash=...`."""
    lines = (root / LOCK_NAME).read_text().replace("\\\n", "").splitlines()
    return [" ".join(line.split()) for line in lines if not line.startswith("#")]


def _install_uv(root: Path, pip: list[str | Path]) -> Path:
    """Return the directory that has the locked version of uv."""
    requirement = next(line for line in locked_requirements(root) if line.startswith("uv=="))
    pin = requirement.split()[0]
    directory = cache_directory() / pin.replace("==", "-")

    def create() -> None:
        directory.mkdir()
        requirements = directory / "requirements.txt"  # pip accepts hashes only in a file.
        requirements.write_text(requirement)
        command = [*pip, "install", "--quiet", "--no-input", "--no-user", "--disable-pip-version-check"]
        command += ["--requirement", requirements, "--target", directory]
        run(command, "installing uv", {"PIP_REQUIRE_VIRTUALENV": "0"})

    create_once(directory, create)
    return directory


def _find_pip() -> list[str | Path] | None:
    """Return a command that runs pip, or None if this Python has neither pip nor ensurepip."""
    if importlib.util.find_spec("pip"):
        return [sys.executable, "-m", "pip"]
    if not importlib.util.find_spec("ensurepip"):
        return None
    directory = cache_directory() / f"pip-{sys.implementation.cache_tag}"
    create_once(directory, lambda: run([sys.executable, "-m", "venv", directory], "installing pip"))
    return [python_of(directory), "-m", "pip"]


def install(root: Path, environment: Path, develop: bool) -> None:
    """Create an environment and install the package with the locked versions."""
    print(f"installing into {environment} (first run only)", file=sys.stderr)
    run([sys.executable, "-m", "venv", "--without-pip", environment], "creating a virtual environment")
    python = python_of(environment)
    if develop:
        install_locked(root, python, ["--editable", ".[dev]"], "installing the development dependencies")
        return
    with source_copy(root) as copy:
        install_locked(root, python, [f"{copy}[server,llm]"], "installing the package")


def install_locked(root: Path, python: Path, arguments: Sequence[str], what: str) -> None:
    """Run `uv pip install ARGUMENTS`. A package that is in the lock file must have its version and one of its hashes.

    pip cannot do this: once it sees a hash, it refuses to install a directory such as the checkout.
    """
    # A relative lock path, because uv splits these options at spaces.
    locked = [f"--directory={root}", f"--constraint={LOCK_NAME}", f"--build-constraint={LOCK_NAME}"]
    run_uv(root, ["install", f"--python={python}", *locked, *arguments], what)


@contextlib.contextmanager
def source_copy(root: Path) -> Iterator[str]:
    """Yield a temporary directory to build from, because setuptools leaves files in the source tree."""
    with tempfile.TemporaryDirectory(prefix="coordinator-build-") as copy:
        for path in source_files(root):
            target = copy / path.relative_to(root)
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(path, target)
        yield copy


def ensure_environment(
    root: Path, directory: Path, develop: bool = False, make: Callable[[Path, Path, bool], None] = install
) -> Path:
    """Return the environment for the checkout at `root`, creating it in `directory` if needed. Raises InstallError."""
    environment = directory / environment_name(root, develop)
    if create_once(environment, lambda: make(root, environment, develop)):
        remove_unused(directory)
    return environment


def create_once(directory: Path, create: Callable[[], object]) -> bool:
    """Call `create` unless the directory is complete, and return whether it was called. Safe across processes."""
    stamp = directory / STAMP_NAME
    try:
        directory.parent.mkdir(parents=True, exist_ok=True)
        with _locked(directory.with_name(directory.name + ".lock")):
            is_new = not stamp.exists()
            if is_new:
                shutil.rmtree(directory, ignore_errors=True)
                create()
            stamp.touch()  # Also records the last use.
            return is_new
    except OSError as error:
        raise InstallError(f"cannot create {directory}: {error}; set XDG_CACHE_HOME to a writable directory") from None


@contextlib.contextmanager
def _locked(path: Path) -> Iterator[None]:
    with open(path, "a+b") as file:
        if sys.platform == "win32":
            import msvcrt

            msvcrt.locking(file.fileno(), msvcrt.LK_LOCK, 1)
        else:
            import fcntl

            fcntl.flock(file, fcntl.LOCK_EX)
        yield


def remove_unused(directory: Path) -> None:
    """Remove environments that were not used for UNUSED_DAYS_MAX and that provably have no running process."""
    oldest_s = time.time() - UNUSED_DAYS_MAX * 86_400
    for environment in filter(Path.is_dir, directory.iterdir()):
        with contextlib.suppress(OSError, subprocess.SubprocessError):
            stamp = environment / STAMP_NAME
            if (stamp if stamp.exists() else environment).stat().st_mtime < oldest_s and not _is_in_use(environment):
                shutil.rmtree(environment)


def _is_in_use(environment: Path) -> bool:
    """Return whether any command line mentions the environment. A worker may run from it for months."""
    if PROCESSES.is_dir():
        commands = b""
        for path in PROCESSES.glob("[0-9]*/cmdline"):
            with contextlib.suppress(OSError):  # The process has exited.
                commands += path.read_bytes()
    else:
        commands = subprocess.check_output(["ps", "-ww", "-eo", "args"])
    return os.fsencode(f"{environment}{os.sep}") in commands
