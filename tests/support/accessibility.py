"""Check a page with axe-core."""

from __future__ import annotations

import asyncio
import os

from playwright.async_api import Page

from tests.support.servers.programs import require_program
from tools.dev.environment import cache_directory, create_once, run
from tools.dev.openclaw import NODE

AXE_VERSION = "4.14.2"


async def serious_faults(page: Page) -> list[str]:
    """Return the rule and the element of each serious or critical violation."""
    await page.evaluate(await asyncio.to_thread(_axe_source))  # The page's policy would refuse a script element.
    violations = await page.evaluate("axe.run({ resultTypes: ['violations'] }).then(result => result.violations)")
    serious = [each for each in violations if each["impact"] in ("serious", "critical")]
    return [f"{each['id']}: {node['html']}" for each in serious for node in each["nodes"]]


def _axe_source() -> str:
    directory = cache_directory() / f"npm-axe-core-{AXE_VERSION}"

    def create() -> None:
        path = {"PATH": f"{require_program(NODE).parent}{os.pathsep}{os.environ['PATH']}"}
        command = ["npm", "install", f"--prefix={directory}", "--ignore-scripts", f"axe-core@{AXE_VERSION}"]
        run(command, "installing axe-core", path)

    create_once(directory, create)
    return (directory / "node_modules" / "axe-core" / "axe.min.js").read_text(encoding="utf-8")
