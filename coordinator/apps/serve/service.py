"""The systemd services of `clusterctl serve install`: the system's for root, and the user's own for anyone else."""

from __future__ import annotations

import json
import math
import os
import shutil
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import psutil

from coordinator.common.config.settings import WorkerSettings
from coordinator.common.runtime.files import named_working_directory
from coordinator.local.daemons import program, running_with
from coordinator.local.errors import LocalError
from coordinator.local.machine import Machine

NAME = "fleet"
SYSTEM_UNITS = Path("/etc/systemd/system")
LINGERING_USERS = Path("/var/lib/systemd/linger")
MANAGER_TIMEOUT_S = 30.0
POLL_S = 0.1
LOG_LINES = 20
STOP_MARGIN_S = 40
"""For handing off the shards and stopping the master. The default total is 110 s, and a user's systemd gets 120 s."""
_UNIT = """\
[Unit]
Description=Fleet Coordinator (%N)
Wants=network-online.target
After=network-online.target time-sync.target {after}
StartLimitIntervalSec=0

[Service]
Type=exec
# This also limits a reload, which rehearses, and may then wait ten minutes each for the trial and the instances.
TimeoutStartSec=1500
Restart=on-failure
RestartSec=5
# Running steps may finish.
TimeoutStopSec={stop_timeout_s}
LimitNOFILE=65536
UMask=0077

{settings}
[Install]
WantedBy={target}
"""
TASK_SETTINGS = """\
# Only the main process gets SIGTERM, so that steps can finish.
KillMode=mixed
# A task that runs out of memory must not stop the worker.
OOMPolicy=continue
# The sandbox needs its own cgroups, user namespaces and a /proc with nothing mounted over it. So do not add
# ProtectControlGroups, ProtectKernelTunables, ProtectKernelLogs, ProtectHostname, ProcSubset or RestrictNamespaces.
Delegate=yes
"""
"""For every service with a worker."""
_SERVE_SETTINGS = """\
WorkingDirectory={app_directory}
Environment={named_directory}
ExecStart={start}
ExecReload={reload}
"""


class Service:
    """A service of this account, whether or not it is installed."""

    def __init__(self, name: str = NAME) -> None:
        self.name = name
        self._is_root = os.geteuid() == 0
        self._scope = [] if self._is_root else ["--user"]
        self._environment = dict(os.environ)
        if not self._is_root:
            # `sudo -iu` and `su` open no session, so these variables are missing, or are those of another account.
            self._environment["XDG_RUNTIME_DIR"] = f"/run/user/{os.geteuid()}"
            self._environment.pop("DBUS_SESSION_BUS_ADDRESS", None)

    @property
    def log_command(self) -> str:
        """The shell command that shows the service's log."""
        return " ".join(["journalctl", *self._scope, "-u", self.name])

    def command(self, verb: str) -> str:
        """Return the `systemctl` command for a verb, in a form that works in the current shell."""
        words = ["systemctl", *self._scope, verb, self.name]
        runtime_directory = self._environment.get("XDG_RUNTIME_DIR")
        if runtime_directory != os.environ.get("XDG_RUNTIME_DIR"):
            words.insert(0, f"XDG_RUNTIME_DIR={runtime_directory}")
        return " ".join(words)

    def processes(self, machine: Machine) -> set[int]:
        """Return the ids of the main process, and of the master and the first worker that it runs for a machine."""
        main_id = self.process_id()
        if not main_id:
            return set()
        process_ids = {main_id}
        for process_id, daemon_id in running_with(machine.config_path):
            with suppress(psutil.Error):
                is_child = psutil.Process(process_id).ppid() == main_id
                if is_child and daemon_id in (machine.master_id, machine.worker_id):
                    process_ids.add(process_id)
        return process_ids

    def is_running(self, machine: Machine) -> bool:
        """Return whether the service has started the daemons that run from a machine's directory."""
        return len(self.processes(machine)) > 1

    def recent_log(self) -> str:
        """Return the end of the service's log, or "" if this account may not read it."""
        return self._ask("journalctl", "--quiet", "--output=cat", f"--lines={LOG_LINES}", "-u", self.name)

    def disable(self) -> None:
        """Keep the service from starting at boot."""
        subprocess.call(["systemctl", *self._scope, "disable", self.name], env=self._environment)

    def is_this_process(self) -> bool:
        """Return whether the caller is the service's main process."""
        return self.process_id() == os.getpid()

    def install(self, machine: Machine, *, stop_timeout_s: int, prefix: Sequence[str] = ()) -> None:
        """Write the unit for this Python environment and directory, and restart it. Raises LocalError or OSError.

        Args:
            prefix: A command that executes `clusterctl serve`.
        """
        app_directory = named_working_directory()
        settings = _SERVE_SETTINGS.format(
            app_directory=app_directory,
            named_directory=json.dumps(f"PWD={app_directory}", ensure_ascii=False),
            reload=_clusterctl_line(
                "--config", str(machine.config_path), "releases", "reload", "--for-worker", machine.worker_id
            ),
            start=_clusterctl_line("serve", "--dir", str(machine.directory), prefix=prefix),
        )
        self.enable(settings + TASK_SETTINGS, stop_timeout_s=stop_timeout_s)
        self.restart()

    def enable(self, settings: str, *, stop_timeout_s: int, after: str = "") -> None:
        """Write the unit with these lines of [Service], and start it at boot. Raises LocalError or OSError."""
        target = "multi-user.target" if self._is_root else "default.target"
        escaped = settings.replace("%", "%%")
        unit = _UNIT.format(settings=escaped, stop_timeout_s=stop_timeout_s, after=after, target=target)
        user_units = Path(os.environ.get("XDG_CONFIG_HOME") or "~/.config", "systemd/user").expanduser()
        units = SYSTEM_UNITS if self._is_root else user_units
        units.mkdir(parents=True, exist_ok=True)
        (units / f"{self.name}.service").write_text(unit, encoding="utf-8")
        if not self._is_root:
            self._start_user_manager()
        self._control("enable")  # This also makes systemd read the unit again.

    def restart(self) -> None:
        """Start the service anew. Unlike `systemctl start`, this does not wait for a pending automatic restart."""
        self._control("restart")

    def process_id(self) -> int:
        """Return the id of the main process, or 0 if there is none."""
        return int(self._ask("systemctl", "show", "--value", "--property=MainPID", self.name) or 0)

    def shutdown_problem(self, stop_timeout_s: int) -> str:
        """Return a warning if the machine's shutdown would kill the service before its own timeout, or else ""."""
        if self._is_root:
            return ""
        # systemctl prints only a phrase, such as "1min 30s". This prints the type and a number: "t 90000000".
        unit_path = f"/org/freedesktop/systemd1/unit/user_40{os.geteuid()}_2eservice"
        query = ["org.freedesktop.systemd1", unit_path, "org.freedesktop.systemd1.Service", "TimeoutStopUSec"]
        answer = self._ask("busctl", "--system", "get-property", *query)
        allowed_s = int(answer.split()[1]) / 1e6 if answer else math.inf
        if allowed_s >= stop_timeout_s:
            return ""
        # The last file by name wins, and a distribution may have a timeout.conf.
        drop_in = SYSTEM_UNITS / f"user@{os.geteuid()}.service.d" / "zz-fleet.conf"
        return (
            f"a reboot gives your account's services {allowed_s:g} s to stop, but running turns may need "
            f"{stop_timeout_s} s; as root, write the lines `[Service]` and `TimeoutStopSec={stop_timeout_s + 10}` "
            f"to {drop_in}, and run `systemctl daemon-reload`"
        )

    def _control(self, verb: str) -> None:
        if subprocess.call(["systemctl", *self._scope, verb, self.name], env=self._environment):
            advice = f"see above and `{self.log_command}`, then repeat this command"
            raise LocalError(f"`{self.command(verb)}` failed; {advice}")

    def _start_user_manager(self) -> None:
        """Enable lingering, without which a user's services stop at logout and do not start at boot."""
        user = psutil.Process().username()
        if not (LINGERING_USERS / user).exists() and subprocess.call(["loginctl", "enable-linger", user]):
            advice = f"run `sudo loginctl enable-linger {user}`, then repeat this"
            raise LocalError(f"cannot start services at boot; {advice}")
        # For an account that has no session, that starts its systemd, but does not wait for it.
        deadline_s = time.monotonic() + MANAGER_TIMEOUT_S
        while not self._ask("systemctl", "show", "--value", "--property=Version"):
            if time.monotonic() > deadline_s:
                advice = f"see `systemctl status user@{os.geteuid()}`; on Debian, it needs libpam-systemd"
                raise LocalError(f"the systemd of account {user} did not start in {MANAGER_TIMEOUT_S:g} s; {advice}")
            time.sleep(POLL_S)

    def _ask(self, tool: str, *arguments: str) -> str:
        """Return the output of one of systemd's tools, or "" if it fails."""
        if not shutil.which(tool):
            return ""
        command = [tool, *self._scope, *arguments]
        done = subprocess.run(command, env=self._environment, capture_output=True, errors="replace", check=False)
        return "" if done.returncode else done.stdout.strip()


def time_to_stop_s(worker: WorkerSettings) -> int:
    """Return how long a machine may take to stop if its workers have these settings."""
    return math.ceil(worker.step_grace_s + 2 * worker.stop_grace_s) + STOP_MARGIN_S


def has_systemd() -> bool:
    """Return whether services can be installed here."""
    return shutil.which("systemctl") is not None


def _clusterctl_line(*arguments: str, prefix: Sequence[str] = ()) -> str:
    """Quote a command for a unit. systemd expands `$` in the arguments, but not in the program's path."""
    command = [*prefix, str(program("clusterctl")), *arguments]
    words = [command[0], *(word.replace("$", "$$") for word in command[1:])]
    return " ".join(json.dumps(word, ensure_ascii=False) for word in words)
