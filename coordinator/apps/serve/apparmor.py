"""Let the service of `clusterctl serve` start sandboxes on Ubuntu 24.04 and later, where that needs a profile."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

RESTRICTION = Path("/proc/sys/kernel/apparmor_restrict_unprivileged_userns")
PROFILES = Path("/etc/apparmor.d")
NAME = "fleet-worker"
PROFILE = """\
abi <abi/4.0>,

profile fleet-worker flags=(unconfined) {
  userns,
}
"""
"""The rules of tools/deploy/sandbox/fleet-worker.apparmor, which is not installed with the package."""


@dataclass(frozen=True, slots=True)
class SandboxAccess:
    """How the service gets user namespaces."""

    prefix: tuple[str, ...] = ()
    """The command that enters the profile. systemd supports AppArmorProfile only for the system's own services."""
    problem: str = ""
    """What to do if it gets none. That is no error, because not every app runs programs."""


def prepare_sandbox(directory: Path) -> SandboxAccess:
    """Load the profile if this machine needs it. Only root can, so others get a copy in `directory`. Raises OSError."""
    if not RESTRICTION.exists() or RESTRICTION.read_text().strip() == "0":
        return SandboxAccess()
    installed = PROFILES / NAME
    load = ["apparmor_parser", "--replace", str(installed)]
    impact = "AppArmor keeps tasks from running programs"
    enter = shutil.which("aa-exec")
    if enter is None:
        return SandboxAccess(problem=f"{impact}; install the package apparmor, and repeat this command")
    if os.geteuid() == 0:
        installed.write_text(PROFILE)
        subprocess.call(load)

    prefix = (enter, "--profile", NAME, "--")
    trial = subprocess.run([*prefix, "unshare", "--map-root-user", "true"], capture_output=True, text=True, check=False)
    if trial.returncode == 0:
        return SandboxAccess(prefix=prefix)
    if installed.exists():
        advice = f"run `sudo {shlex.join(load)}` and repeat this command, or else install the service as root"
        return SandboxAccess(problem=f"{impact} ({trial.stderr.strip()}); {advice}")
    copy = directory / f"{NAME}.apparmor"
    copy.write_text(PROFILE)
    commands = f"sudo install -m 644 {shlex.quote(str(copy))} {installed} && sudo {shlex.join(load)}"
    return SandboxAccess(problem=f"{impact}; run `{commands}`, and repeat this command")
