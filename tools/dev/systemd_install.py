"""Install the checkout as systemd services. Uses only the standard library.

Each version has its own environment, so a running daemon keeps its code until it is restarted. Existing configuration,
certificates and data are never replaced, which makes it safe to repeat an installation.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path

from tools.dev import environment
from tools.dev.check_python import is_in_home_directory
from tools.dev.environment import ROOT, InstallError, python_of, run

TOOL = "deploy/systemd/install"
SOURCE = ROOT / "tools" / "deploy" / "systemd"
PREFIX = Path("/opt/fleet-coordinator")
SETTINGS = Path("/etc/fleet-coordinator")
APPARMOR_RESTRICTION = Path("/proc/sys/kernel/apparmor_restrict_unprivileged_userns")
ID_VARIABLES = {"master": "COORDINATOR_ID", "worker": "WORKER_AGENT_ID"}
START_TIMEOUT_S = 90.0
IMPORT_DAEMONS = (
    "import coordinator.server.daemon, coordinator.core.serving, worker_agent.agent, pydantic_settings;"
    "coordinator.core.serving.server_parts()"
)


def main(arguments: list[str]) -> None:
    """Run the installer. Raises InstallError."""
    options = _parse(arguments)
    if sys.platform != "linux" or os.geteuid() != 0 or not shutil.which("systemctl"):
        raise InstallError("needs root on Linux with systemd; run it with sudo")
    if is_in_home_directory():
        python = Path(sys.executable).resolve()
        raise InstallError(f"services cannot read {python}; name a system-wide Python with PYTHON=/usr/bin/python3")
    os.umask(0o022)
    try:
        ids = _read_bundle(options.bundle) if options.bundle else {"worker": options.id} if options.join else {}
        _check_existing(ids, options.bundle)
        _install_release(options.packages)
        run(["systemd-sysusers", SOURCE / "sysusers.conf"], "creating the users")
        for role, daemon_id in ids.items():
            variables = {ID_VARIABLES[role]: daemon_id}
            if options.bundle:
                _copy_bundle(options.bundle, role)
            else:
                joining = {"JOIN": options.join, "TOKEN": options.token, "DIR": str(_certificates(role).parent)}
                variables |= {f"WORKER_AGENT_{name}": value for name, value in joining.items()}
            _set_variables(SETTINGS / f"{role}.env", variables)
        for role in ID_VARIABLES:
            if (SETTINGS / f"{role}.env").exists():
                shutil.copyfile(SOURCE / f"fleet-{role}.service", f"/etc/systemd/system/fleet-{role}.service")
                run(["systemctl", "enable", f"fleet-{role}"], "enabling the service")  # Also reloads the units.
        if (SETTINGS / "worker.env").exists():
            _prepare_reloads()
            _prepare_sandbox()
        for role, daemon_id in ids.items():
            _start(f"fleet-{role}")
            print(f"{role} {daemon_id} is running; for its log, run: journalctl -u fleet-{role}")
    except OSError as error:
        raise InstallError(str(error)) from None
    if options.bundle:
        print(f"{options.bundle} contains private keys and is no longer needed; delete it")
    elif not ids:
        print("installed; running services keep their version until you restart them")


def _parse(arguments: list[str]) -> argparse.Namespace:
    description = "Install this checkout and start its services. Without BUNDLE or --join, only install a new version."
    parser = argparse.ArgumentParser(prog=f"tools/{TOOL}", description=description)
    add = parser.add_argument
    add("bundle", nargs="?", type=Path, metavar="BUNDLE", help="this machine's bundle from `clusterctl init machines`")
    add("--with", dest="packages", action="append", default=[], metavar="PACKAGE", help="also install this; repeatable")
    add("--join", metavar="HOST:PORT", help="add a worker to a cluster, through a master's HTTP address")
    add("--id", help="with --join: the worker's id")
    add("--token", default=os.environ.get("WORKER_AGENT_TOKEN"), help="with --join (default: $WORKER_AGENT_TOKEN)")
    options = parser.parse_args(arguments)
    if (options.join or options.id) and (options.bundle or not (options.join and options.id and options.token)):
        parser.error("use either BUNDLE, or --join with --id and --token")
    return options


def _certificates(role: str) -> Path:
    return Path(f"/var/lib/fleet-{role}/certificates")


def _certified_id(directory: Path, role: str) -> str:
    return next((path.stem.removeprefix(f"{role}-") for path in directory.glob(f"{role}-*.crt")), "")


def _read_bundle(bundle: Path) -> dict[str, str]:
    """Return the id of each role in a bundle."""
    ids = {role: found for role in ID_VARIABLES if (found := _certified_id(bundle / role, role))}
    if not ids or not (bundle / "cluster.toml").is_file():
        raise InstallError(f"{bundle} is not a bundle; use DIRECTORY/machines/HOST from `clusterctl init machines`")
    return ids


def _check_existing(ids: dict[str, str], bundle: Path | None) -> None:
    """Refuse to give a daemon another identity. Renewal keeps the key, so the key identifies a bundle."""
    for role, daemon_id in ids.items():
        directory, key = _certificates(role), f"{role}-{daemon_id}.key"
        if not (existing := _certified_id(directory, role)):
            continue
        if existing != daemon_id or (bundle and (bundle / role / key).read_bytes() != (directory / key).read_bytes()):
            advice = f"check the arguments, or stop fleet-{role} and move {directory.parent} away"
            raise InstallError(f"this machine already has {role} {existing}, with another key; {advice}")


def _install_release(packages: list[str]) -> None:
    # The name covers only the checkout, and other packages may have changed since the last installation.
    suffix = f"-{time.time_ns()}" if packages else ""
    release = PREFIX / "releases" / (environment.environment_name(ROOT, False) + suffix)

    def create() -> None:
        environment.install(ROOT, release, False)
        if packages:
            located = [re.sub(r"^(?=\.)", lambda _: f"{Path.cwd()}/", package) for package in packages]
            environment.install_locked(ROOT, python_of(release), located, "installing the packages")
        # This also writes the bytecode, which the services may not do.
        run([python_of(release), "-I", "-c", IMPORT_DAEMONS], "checking the installation")

    environment.create_once(release, create)
    (PREFIX / "app").mkdir(exist_ok=True)
    SETTINGS.mkdir(exist_ok=True)
    _link(PREFIX / "current", release)
    _link(Path("/usr/local/bin/clusterctl"), PREFIX / "current" / "bin" / "clusterctl")
    environment.remove_unused(release.parent)


def _link(path: Path, target: Path) -> None:
    temporary = path.with_suffix(".new")
    temporary.unlink(missing_ok=True)
    temporary.symlink_to(target)
    temporary.replace(path)


def _copy_bundle(bundle: Path, role: str) -> None:
    if not (SETTINGS / "cluster.toml").exists():
        run(["install", "-m640", "-gfleet-config", bundle / "cluster.toml", SETTINGS], "copying the configuration")
    if not _certified_id(target := _certificates(role), role):
        install = ["install", f"-ofleet-{role}", f"-gfleet-{role}"]
        run([*install, "-m700", "-d", target.parent, target], "creating the data directory")
        keys_first = [*(bundle / role).glob("*.key"), *sorted((bundle / role).glob("*.crt"))]
        run([*install, "-m600", *keys_first, target], "copying the certificates")


def _set_variables(path: Path, variables: dict[str, str]) -> None:
    """Update an environment file, keeping the operator's own lines."""
    path.touch(0o600)
    kept = [line for line in path.read_text(encoding="utf-8").splitlines() if line.partition("=")[0] not in variables]
    path.write_text("\n".join([*kept, *map("=".join, variables.items()), ""]), encoding="utf-8")


def _prepare_reloads() -> None:
    """Install the unit's reload command, and let the worker read its environment file again."""
    run(["install", "-m755", SOURCE / "reload", PREFIX], "installing the reload command")
    shutil.chown(SETTINGS / "worker.env", group="fleet-worker")
    (SETTINGS / "worker.env").chmod(0o640)


def _prepare_sandbox() -> None:
    """Let the worker create user namespaces. A missing bubblewrap is no error, because not every app runs programs."""
    if APPARMOR_RESTRICTION.exists():
        profile = shutil.copyfile(SOURCE.parent / "sandbox" / "fleet-worker.apparmor", "/etc/apparmor.d/fleet-worker")
        run(["apparmor_parser", "--replace", profile], "loading the AppArmor profile")
    if not shutil.which("bwrap"):
        print("bwrap not found, so tasks cannot run programs; install bubblewrap and restart fleet-worker")


def _start(unit: str) -> None:
    """Start a service and wait until it listens. It cannot be healthy before the other machines are installed."""
    is_active = subprocess.call(["systemctl", "is-active", "--quiet", unit]) == 0
    if not is_active:
        run(["systemctl", "restart", unit], f"starting {unit}")  # `start` would wait for a pending automatic restart.
    deadline_s = time.monotonic() + START_TIMEOUT_S
    while time.monotonic() < deadline_s:
        process_id = int(run(["systemctl", "show", "--value", "--property=MainPID", unit], f"checking {unit}"))
        if not process_id:
            break
        if _is_listening(Path(f"/proc/{process_id}")):
            return
        time.sleep(0.25)
    raise InstallError(f"{unit} did not start; see `journalctl -u {unit}`, fix the cause and repeat this command")


def _is_listening(process: Path) -> bool:
    try:
        rows = [line.split() for table in process.glob("net/tcp*") for line in table.read_text().splitlines()]
        listeners = {f"socket:[{row[9]}]" for row in rows if row[3] == "0A"}  # The inode and the state; see proc(5).
        return any(os.readlink(descriptor) in listeners for descriptor in process.glob("fd/*"))
    except OSError:  # The process closed a file or exited.
        return False
