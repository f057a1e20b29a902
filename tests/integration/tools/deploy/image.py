"""Apply a Dockerfile's final stage to a host. The tests' own Python environment replaces the build stage."""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Mapping

from tests.integration.tools.deploy.hosts import Host
from tools.dev.environment import ROOT

DEPLOY = ROOT / "tools" / "deploy"


def final_stage(name: str = "Dockerfile") -> list[tuple[str, str]]:
    """Return the (instruction, arguments) pairs after the last FROM."""
    text = re.sub(r"[\\`]\n", "", (DEPLOY / "docker" / name).read_text().rpartition("\nFROM ")[2])
    return re.findall(r"^([A-Z]+) (.*)", text, re.MULTILINE)


def image_variables(name: str = "Dockerfile") -> dict[str, str]:
    """Return the image's environment."""
    return dict(pair.split("=", 1) for pair in shlex.split(dict(final_stage(name))["ENV"]))


def apply_image(host: Host, environment: Mapping[str, str], user: str = "") -> None:
    """Give a host the image's files, user and variables, and make its root file system read-only."""
    last = dict(final_stage())
    # In a private mount namespace without the volume, so that the build does not change the volume's owner.
    steps = ["! mountpoint -q /data || umount /data", *(text for name, text in final_stage() if name == "RUN")]
    host.run(["unshare", "--mount", "sh", "-ec", "\n".join(f"({step})" for step in steps)])
    host.run(["ln", "-sT", sys.prefix, last["COPY"].split()[-1]])
    host.run(f"mkdir -p {last['WORKDIR']}; mount -o remount,bind,ro /")
    host.environment = {"PYTHONPATH": str(ROOT), **image_variables(), **environment}
    host.user, host.directory = (user or last["USER"]).partition(":")[0], last["WORKDIR"]
