"""Run Python for Windows under Wine, with the locked dependencies: `python -m tools.dev.wine ARGUMENTS...`.

Needs wine, micromamba and ld (binutils). Everything else is downloaded into the cache on first use.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from filelock import FileLock

from tools.dev.environment import LOCK_NAME, ROOT, InstallError, cache_directory, create_once, run, run_uv

PYTHON_VERSION = "3.11"
TEST_PACKAGES = ("hypothesis", "pytest", "pytest-asyncio", "pytest-timeout")


def windows_path(path: Path) -> str:
    """Return the name of an absolute path under Wine."""
    return "Z:" + str(path).replace("/", "\\")


def _variables(prefix: Path) -> dict[str, str]:
    # Without the overrides, Wine offers to download .NET and a browser engine, and creates desktop menu entries.
    return {"WINEPREFIX": str(prefix), "WINEDEBUG": "-all", "WINEDLLOVERRIDES": "mscoree,mshtml,winemenubuilder.exe,winedbg.exe=;ucrtbase=n,b"}


def _create_prefix(prefix: Path) -> None:
    run(["wine", "winecfg", "-v", "win10"], "creating the Wine prefix", _variables(prefix))
    run(["wineserver", "--wait"], "saving the Wine prefix", _variables(prefix))
    library = prefix / "drive_c/windows/system32/bcryptprimitives.dll"
    if library.exists():
        return
    # Extension modules written in Rust import this function, which Wine 8 lacks.
    with tempfile.TemporaryDirectory() as scratch:
        exports, data = Path(scratch, "exports.def"), Path(scratch, "data.o")
        exports.write_text("LIBRARY bcryptprimitives.dll\nEXPORTS\nProcessPrng = advapi32.SystemFunction036\n")
        run(["objcopy", "-I", "binary", "-O", "pe-x86-64", "-B", "i386:x86-64", exports, data], "creating an object")
        run(["ld", "-m", "i386pep", "--shared", "-e", "0", "-o", library, data, exports], f"linking {library.name}")


def _create_python(directory: Path) -> None:
    create = ["micromamba", "create", "-qy", "--override-channels", "-c", "conda-forge", "--platform", "win-64"]
    run([*create, "-p", directory, f"python={PYTHON_VERSION}"], "downloading Python for Windows")
    for name in ("lib", "bin"):  # micromamba also creates the POSIX layout, and `lib` would shadow `Lib`.
        shutil.rmtree(directory / name, ignore_errors=True)


def _install_packages(directory: Path) -> None:
    packages = directory / "Lib/site-packages"
    target = [f"--target={packages}", "--python-platform=windows", f"--python-version={PYTHON_VERSION}"]
    wanted = [f"--directory={ROOT}", f"--constraint={LOCK_NAME}", "--requirement=pyproject.toml", *TEST_PACKAGES]
    run_uv(ROOT, ["install", f"--python={sys.executable}", *target, *wanted], "installing the packages for Windows")
    # Services do not inherit PYTHONPATH.
    (packages / "checkout.pth").write_text(windows_path(ROOT) + "\n")


def run_python(arguments: Sequence[str]) -> int:
    """Run python.exe in the checkout, stop Wine, and return the exit status. Raises InstallError."""
    for program in ("wine", "wineserver", "micromamba", "ld"):
        if shutil.which(program) is None:
            raise InstallError(f"{program} not found; install micromamba, and on Debian: wine wine64 binutils")
    prefix, python = cache_directory() / "wine-prefix", cache_directory() / f"wine-python-{PYTHON_VERSION}"
    create_once(prefix, lambda: _create_prefix(prefix))
    create_once(python, lambda: _create_python(python))
    variables = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    variables |= _variables(prefix) | {"WINEPATH": f"{windows_path(python)};{windows_path(python / 'Library/bin')}"}
    with FileLock(f"{prefix}.running"):
        _install_packages(python)
        try:
            return subprocess.call(["wine", python / "python.exe", *arguments], cwd=ROOT, env=variables)
        finally:
            subprocess.call(["wineserver", "--kill"], env=variables)  # Only the processes of this prefix.


if __name__ == "__main__":
    try:
        sys.exit(run_python(sys.argv[1:]))
    except InstallError as error:
        sys.exit(f"wine: {error}")
