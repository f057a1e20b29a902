"""Run the master and the worker as two services, each with its own account, so that tasks cannot read the CA's key.

Existing configuration, certificates and data are never replaced, and no running daemon is restarted. So it is safe to
repeat an installation, also from the Python environment of a new version.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

import psutil

from coordinator.apps.serve.apparmor import prepare_sandbox
from coordinator.apps.serve.service import POLL_S, TASK_SETTINGS, Service
from coordinator.common.config.env_file import read_env_file, with_variables
from coordinator.common.config.gateway import check_tls_choice
from coordinator.common.config.loader import load, worker_settings
from coordinator.common.config.text_files import read_text
from coordinator.common.console.output import echo
from coordinator.common.runtime.join_token import JOIN_TOKEN_VARIABLE
from coordinator.local.daemons import program
from coordinator.local.errors import LocalError

PREFIX = Path("/opt/fleet-coordinator")
SETTINGS = Path("/etc/fleet-coordinator")
RELOAD_SCRIPT = Path(__file__).with_name("reload.sh")
ID_VARIABLES = {"master": "COORDINATOR_ID", "worker": "WORKER_AGENT_ID"}
GATEWAY_ADDRESS = "0.0.0.0:7501"
START_TIMEOUT_S = 90.0
STOP_TIMEOUT_S = 225
"""A worker that joins has no configuration yet. With that of `clusterctl init machines`, it needs up to 125 s."""
_ACCOUNTS = (
    'u fleet-master - "Fleet Coordinator master" /var/lib/fleet-master',
    'u fleet-worker - "Fleet Coordinator worker" /var/lib/fleet-worker',
    "g fleet-config -",  # It may read cluster.toml.
    "m fleet-master fleet-config",
    "m fleet-worker fleet-config",
)
_RESTRICTIONS = (
    "NoNewPrivileges=yes",
    "CapabilityBoundingSet=",
    "ProtectSystem=strict",
    "ProtectHome=yes",
    "PrivateTmp=yes",
)
_ROLE_SETTINGS = {
    "master": f"""\
ExecStart={PREFIX}/current/bin/coordinator
# A master that waits for a CPU misses heartbeats, which causes an election.
CPUWeight=1000
ProtectKernelTunables=yes
ProtectControlGroups=yes
""",
    "worker": f"""\
# If the working directory is a link, a reload follows it anew.
Environment=PWD={PREFIX}/app
Environment=CLUSTER__WORKER__GRPC_ADDRESS=0.0.0.0:7301
Environment=CLUSTER__WORKER__HTTP_ADDRESS=0.0.0.0:7401
Environment=CLUSTER__WORKER__GATEWAY_ADDRESS={GATEWAY_ADDRESS}
ExecStart={PREFIX}/current/bin/worker-agent --env-file {SETTINGS}/worker.env $OPTIONS
ExecReload=+{PREFIX}/reload
AppArmorProfile=-fleet-worker
{TASK_SETTINGS}""",
}


@dataclass(frozen=True, slots=True)
class JoiningWorker:
    """A worker that gets its certificate and configuration from the masters."""

    id: str
    masters: str
    token: str = field(repr=False)


def installed_roles() -> list[str]:
    """Return the daemons that have their own service on this machine."""
    return [role for role in ID_VARIABLES if (SETTINGS / f"{role}.env").exists()]


def install(*, bundle: Path | None, joining: JoiningWorker | None, variables: Mapping[str, str]) -> None:
    """Point the services at this Python environment, and start those of `bundle` or `joining`.

    Raises CoordinatorError or OSError.
    """
    if os.geteuid() != 0:
        raise LocalError("--separate-accounts needs root; run it with sudo")
    ids: dict[str, str] = {}
    if bundle:
        ids = _read_bundle(bundle)
    elif joining:
        ids = {"worker": joining.id}
    elif not installed_roles():
        raise LocalError("the first installation needs a --bundle from `clusterctl init machines`, or --join and --id")
    _check_existing(ids, bundle)
    if not ids and "worker" in installed_roles():
        _check_next_start(variables)

    os.umask(0o022)
    _run(["systemd-sysusers", "--inline", *_ACCOUNTS], "creating the accounts")
    _use_this_environment()
    SETTINGS.mkdir(exist_ok=True)
    for role, daemon_id in ids.items():
        if bundle:
            _copy_bundle(bundle, role)
        _set_variables(role, {ID_VARIABLES[role]: daemon_id})
    if joining:
        options = {
            "WORKER_AGENT_JOIN": joining.masters,
            "WORKER_AGENT_DIR": str(_certificates("worker").parent),
            JOIN_TOKEN_VARIABLE: joining.token,
        }
        _set_variables("worker", options)
    if "master" in installed_roles():
        Service("fleet-master").enable(unit_settings("master"), stop_timeout_s=STOP_TIMEOUT_S)
    if "worker" in installed_roles():
        _prepare_worker(variables)
        # At shutdown, the worker hands off its shards before the local master stops.
        settings = unit_settings("worker")
        Service("fleet-worker").enable(settings, stop_timeout_s=STOP_TIMEOUT_S, after="fleet-master.service")

    for role, daemon_id in ids.items():
        service = Service(f"fleet-{role}")
        _start(service)
        echo(f"{role} {daemon_id} is running; for its log, run `{service.log_command}`")
    if bundle:
        echo(f"{bundle} contains private keys and is no longer needed; delete it")
    elif not joining:
        echo("installed; running services keep their version until you restart them")


def unit_settings(role: str) -> str:
    """Return a daemon's own lines of [Service]."""
    lines = [
        f"User=fleet-{role}",
        f"StateDirectory=fleet-{role}",
        "StateDirectoryMode=0700",
        f"WorkingDirectory={PREFIX}/app",
        f"Environment=CLUSTER_CONFIG={SETTINGS}/cluster.toml",
        f"Environment=CLUSTER__CLUSTER__DATA_DIRECTORY=/var/lib/fleet-{role}/data",
        f"Environment=CLUSTER__SECURITY__DIRECTORY={_certificates(role)}",
        f"EnvironmentFile={SETTINGS}/{role}.env",
        "ExecReload=/bin/sh -c 'kill -HUP $$MAINPID'",
    ]
    return "\n".join([*lines, *_RESTRICTIONS, _ROLE_SETTINGS[role]])


def _certificates(role: str) -> Path:
    return Path(f"/var/lib/fleet-{role}/certificates")


def _certified_id(directory: Path, role: str) -> str:
    return next((path.stem.removeprefix(f"{role}-") for path in directory.glob(f"{role}-*.crt")), "")


def _read_bundle(bundle: Path) -> dict[str, str]:
    """Return the id of each role in a bundle."""
    ids = {role: found for role in ID_VARIABLES if (found := _certified_id(bundle / role, role))}
    if not ids or not (bundle / "cluster.toml").is_file():
        raise LocalError(f"{bundle} is not a bundle; use DIRECTORY/machines/HOST from `clusterctl init machines`")
    return ids


def _check_existing(ids: dict[str, str], bundle: Path | None) -> None:
    """Refuse to give a daemon another identity. Renewal keeps the key, so the key identifies a bundle."""
    for role, daemon_id in ids.items():
        directory, key = _certificates(role), f"{role}-{daemon_id}.key"
        if not (existing := _certified_id(directory, role)):
            continue
        if existing != daemon_id or (bundle and (bundle / role / key).read_bytes() != (directory / key).read_bytes()):
            advice = f"check the arguments, or stop fleet-{role} and move {directory.parent} away"
            raise LocalError(f"this machine already has {role} {existing}, with another key; {advice}")


def _check_next_start(variables: Mapping[str, str]) -> None:
    """Raise ConfigError if this version would refuse the worker's configuration, while the old one is still linked."""
    environment = {**read_env_file(SETTINGS / "worker.env"), **variables}
    if "WORKER_AGENT_JOIN" in environment:
        return  # It fetches its configuration at the start.
    environment.setdefault("CLUSTER__WORKER__GATEWAY_ADDRESS", GATEWAY_ADDRESS)
    config = load(SETTINGS / "cluster.toml", environment)
    worker = worker_settings(config, environment[ID_VARIABLES["worker"]])
    check_tls_choice(replace(worker, app=environment.get("WORKER_AGENT_APP", worker.app)), config.masters)


def _use_this_environment() -> None:
    """Link `current` to this Python environment, once a service with the same restrictions has run it."""
    worker = program("worker-agent").resolve()
    environment = worker.parent.parent
    properties = [f"--property={each}" for each in ("Type=oneshot", "User=fleet-worker", *_RESTRICTIONS)]
    try:
        _run(["systemd-run", "--quiet", "--collect", *properties, worker, "--version"], "a trial")
    except LocalError as error:
        raise LocalError(
            f"the services cannot run {worker}; use a virtual environment and a Python that every account can read, "
            f"outside /home, /root and /tmp ({error})"
        ) from None
    (PREFIX / "app").mkdir(parents=True, exist_ok=True)
    if environment != PREFIX / "current":
        _link(PREFIX / "current", environment)
    command = Path("/usr/local/bin/clusterctl")
    if command.is_symlink() or not command.exists():  # Otherwise pip has put the command itself there.
        _link(command, PREFIX / "current" / "bin" / "clusterctl")


def _link(path: Path, target: Path) -> None:
    temporary = path.with_suffix(".new")
    temporary.unlink(missing_ok=True)
    temporary.symlink_to(target)
    temporary.replace(path)


def _copy_bundle(bundle: Path, role: str) -> None:
    if not (SETTINGS / "cluster.toml").exists():
        _run(["install", "-m640", "-gfleet-config", bundle / "cluster.toml", SETTINGS], "copying the configuration")
    if not _certified_id(target := _certificates(role), role):
        owned = ["install", f"-ofleet-{role}", f"-gfleet-{role}"]
        _run([*owned, "-m700", "-d", target.parent, target], "creating the data directory")
        keys_first = [*(bundle / role).glob("*.key"), *sorted((bundle / role).glob("*.crt"))]
        _run([*owned, "-m600", *keys_first, target], "copying the certificates")


def _set_variables(role: str, variables: Mapping[str, str]) -> None:
    """Update a daemon's environment file, keeping the operator's own lines."""
    path = SETTINGS / f"{role}.env"
    path.touch(0o600)
    path.write_text(with_variables(read_text(path), variables), encoding="utf-8")


def _prepare_worker(variables: Mapping[str, str]) -> None:
    _set_variables("worker", variables)
    # The worker itself reads the file again at a reload.
    shutil.chown(SETTINGS / "worker.env", group="fleet-worker")
    (SETTINGS / "worker.env").chmod(0o640)
    _run(["install", "-m755", RELOAD_SCRIPT, PREFIX / "reload"], "installing the reload command")
    # Neither is an error, because not every app runs programs.
    sandbox = prepare_sandbox(SETTINGS)
    if sandbox.problem:
        echo(f"warning: {sandbox.problem}", err=True)
    if not shutil.which("bwrap"):
        echo("warning: tasks cannot run programs; install bubblewrap, and restart fleet-worker", err=True)


def _start(service: Service) -> None:
    """Start a service and wait until it listens. It cannot be healthy before the other machines are installed."""
    if not service.process_id():
        service.restart()
    deadline_s = time.monotonic() + START_TIMEOUT_S
    while time.monotonic() < deadline_s:
        process_id = service.process_id()
        if not process_id:
            break
        with suppress(psutil.Error):
            if any(each.status == psutil.CONN_LISTEN for each in psutil.Process(process_id).net_connections("tcp")):
                return
        time.sleep(POLL_S)
    raise LocalError(f"{service.name} did not start; see `{service.log_command}`, fix the cause, and repeat this")


def _run(command: Sequence[str | Path], purpose: str) -> None:
    done = subprocess.run(command, capture_output=True, errors="replace", check=False)
    if done.returncode:
        raise LocalError(f"{purpose} failed: {done.stderr.strip() or f'exit status {done.returncode}'}")
