"""Run Python for Windows under Wine, with the locked dependencies: `python -m tools.dev.wine ARGUMENTS...`.

Needs wine, micromamba and ld (binutils). Everything else is downloaded into the cache on first use.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from filelock import FileLock

from tools.dev.environment import LOCK_NAME, ROOT, InstallError, cache_directory, create_once, run, run_uv

PYTHON_VERSION = "3.14"
PYTHON = "Scripts/python.exe"
MAKE_COMMANDS = """
import sys, distlib.scripts
distlib.scripts.ScriptMaker(None, sys.prefix + "/Scripts").make_multiple(sys.argv[1:])
"""
AVOID_MISSING_FUNCTIONS = """
import sys, _winapi
del _winapi.CopyFile2
sys.modules["_wmi"] = None
"""
"""Wine 8 aborts in these two. `shutil` and `platform` can do without them."""
TEST_PACKAGES = ("distlib", "hypothesis", "pytest", "pytest-asyncio", "pytest-timeout", "pytest-xdist")


def windows_path(path: Path) -> str:
    """Return the name of an absolute path under Wine."""
    return "Z:" + str(path).replace("/", "\\")


def _variables(prefix: Path) -> dict[str, str]:
    # Disable the download prompts, menu entries and crash dialog. NumPy needs the C runtime that comes with Python.
    overrides = "mscoree,mshtml,winemenubuilder.exe,winedbg.exe=;ucrtbase=n,b"
    return {"WINEPREFIX": str(prefix), "WINEDEBUG": "-all", "WINEDLLOVERRIDES": overrides}


def _create_prefix(prefix: Path) -> None:
    run(["wine", "winecfg", "-v", "win10"], "creating the Wine prefix", _variables(prefix))
    # Wine allows a service 10 s to start, which is too short on a busy machine.
    timeout = [r"HKLM\SYSTEM\CurrentControlSet\Control", "/v", "ServicesPipeTimeout", "/d", "120000", "/f"]
    run(["wine", "reg", "add", *timeout], "configuring Wine", _variables(prefix))
    run(["wineserver", "--wait"], "saving the Wine prefix", _variables(prefix))
    shutil.copy(prefix / "system.reg", prefix / "system.reg.clean")
    library = prefix / "drive_c/windows/system32/bcryptprimitives.dll"
    if library.exists():
        return
    # Extension modules written in Rust import this function, which Wine 8 lacks.
    with tempfile.TemporaryDirectory() as scratch:
        exports, data = Path(scratch, "exports.def"), Path(scratch, "data.o")
        exports.write_text("LIBRARY bcryptprimitives.dll\nEXPORTS\nProcessPrng = advapi32.SystemFunction036\n")
        run(["objcopy", "-I", "binary", "-O", "pe-x86-64", "-B", "i386:x86-64", exports, data], "creating an object")
        run(["ld", "-m", "i386pep", "--shared", "-e", "0", "-o", library, data, exports], f"linking {library.name}")


def _create_python(directory: Path, prefix: Path) -> None:
    create = ["micromamba", "create", "-qy", "--override-channels", "-c", "conda-forge", "--platform", "win-64"]
    run([*create, "-p", directory, f"python={PYTHON_VERSION}"], "downloading Python for Windows")
    for name in ("lib", "bin"):  # micromamba also creates the POSIX layout, and `lib` would shadow `Lib`.
        shutil.rmtree(directory / name, ignore_errors=True)
    for library in directory.glob("Library/bin/*.dll"):  # Otherwise they would have to be on every process's PATH.
        shutil.copy(library, directory)
    (directory / "Lib/sitecustomize.py").write_text(AVOID_MISSING_FUNCTIONS)
    # Users run in a virtual environment, whose launchers put extra processes between a parent and its child.
    venv = ["-m", "venv", "--without-pip", windows_path(directory / "venv")]
    run(["wine", directory / "python.exe", *venv], "creating a virtual environment", _variables(prefix))


def _install_packages(directory: Path, prefix: Path) -> None:
    packages = directory / "Lib/site-packages"
    target = [f"--target={packages}", "--python-platform=windows", f"--python-version={PYTHON_VERSION}"]
    wanted = [
        f"--directory={ROOT}",
        f"--constraint={LOCK_NAME}",
        "--requirement=pyproject.toml",
        "--extra=server",
        "--extra=pydantic-ai",
        *TEST_PACKAGES,
    ]
    run_uv(ROOT, ["install", f"--python={sys.executable}", *target, *wanted], "installing the packages for Windows")
    # Services do not inherit PYTHONPATH.
    (packages / "checkout.pth").write_text(windows_path(ROOT) + "\n")
    commands = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["scripts"]
    if missing := [
        f"{name}={entry}" for name, entry in commands.items() if not (directory / f"Scripts/{name}.exe").exists()
    ]:
        run(["wine", directory / PYTHON, "-c", MAKE_COMMANDS, *missing], "creating the commands", _variables(prefix))


def _remove_services(prefix: Path) -> None:
    """Remove the services of an interrupted run, which would start along with Wine."""
    subprocess.call(["wineserver", "--kill"], env=os.environ | _variables(prefix))
    shutil.copy(prefix / "system.reg.clean", prefix / "system.reg")
    shutil.rmtree(prefix / "drive_c/ProgramData/FleetCoordinator", ignore_errors=True)


def run_python(arguments: Sequence[str]) -> int:
    """Run python.exe in the checkout, stop Wine, and return the exit status. Raises InstallError."""
    for program in ("wine", "wineserver", "micromamba", "ld"):
        if shutil.which(program) is None:
            raise InstallError(f"{program} not found; install micromamba, and on Debian: wine wine64 binutils")
    prefix, python = cache_directory() / "wine-prefix", cache_directory() / f"wine-python-{PYTHON_VERSION}"
    create_once(prefix, lambda: _create_prefix(prefix))
    create_once(python, lambda: _create_python(python, prefix))
    variables = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    variables |= _variables(prefix) | {"PYTHONUNBUFFERED": "1"}
    with FileLock(f"{prefix}.running"):
        _remove_services(prefix)
        _install_packages(python / "venv", prefix)
        # Python for Windows cannot start if a standard stream is a Linux file, so use a pipe.
        command: list[str | Path] = ["wine", python / "venv" / PYTHON, *arguments]
        streams: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        process = subprocess.Popen(command, cwd=ROOT, env=variables, **streams)
        copier = subprocess.Popen(["cat"], stdin=process.stdout)
        try:
            return process.wait()
        finally:
            subprocess.call(["wineserver", "--kill"], env=variables)  # Only the processes of this prefix.
            copier.wait()


if __name__ == "__main__":
    try:
        sys.exit(run_python(sys.argv[1:]))
    except InstallError as error:
        sys.exit(f"wine: {error}")
