"""Install servers for tests and benchmarks from conda-forge into the cache, using micromamba."""

from __future__ import annotations

import shutil
from dataclasses import dataclass
from pathlib import Path

from filelock import FileLock

from tools.dev.debian_package import PackageError, run_command
from tools.dev.environment import cache_directory


@dataclass(frozen=True)
class CondaPackage:
    """A program in a conda-forge package."""

    name: str
    version: str
    """A version prefix, such as "3.7"."""
    program: str
    """The executable in the environment's bin directory."""
    accepts_any_version: bool = True
    """Whether a program of that name on PATH will do."""


def install(package: CondaPackage) -> Path:
    """Return the executable from PATH or the cache, downloading it if needed. Raises PackageError."""
    if package.accepts_any_version and (on_path := shutil.which(package.program)):
        return Path(on_path)
    prefix = cache_directory() / f"conda-{package.name}-{package.version}"
    # An environment contains its own path, so it cannot be built elsewhere and renamed into place.
    complete = prefix / ".complete"
    try:
        prefix.parent.mkdir(parents=True, exist_ok=True)
        with FileLock(f"{prefix}.lock"):
            if not complete.exists():
                if shutil.which("micromamba") is None:
                    other = f", or add {package.program} to PATH" if package.accepts_any_version else ""
                    raise PackageError(f"micromamba not found; install it{other}")
                shutil.rmtree(prefix, ignore_errors=True)
                create = ["micromamba", "create", "-qy", "-p", str(prefix), "--override-channels", "-c", "conda-forge"]
                run_command([*create, f"{package.name}={package.version}"], prefix.parent)
                complete.touch()
    except OSError as error:
        raise PackageError(f"cannot write {error.filename or prefix}: {error.strerror}; set XDG_CACHE_HOME") from None
    return prefix / "bin" / package.program
