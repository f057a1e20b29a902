"""Launch one Chromium, and make sure that all of its processes end."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import secrets
import shutil
import sys
import time
from typing import TYPE_CHECKING

import psutil

from coordinator.common.config.sdk import BrowserSettings
from coordinator.common.model.errors import ConfigError
from coordinator.common.model.extras import requires_extra
from coordinator.common.runtime.processes import is_alive
from coordinator.common.runtime.threads import in_thread
from worker_agent.common.sandbox.network import Network
from worker_agent.common.sandbox.proxy import Proxy
from worker_agent.runtime.browser.navigation import block_files, proxy_settings

if TYPE_CHECKING:
    from playwright.async_api import Browser, Playwright

PROGRAMS = ("chromium", "chromium-browser", "google-chrome", "chrome")
HEADLESS_PROGRAMS = ("chromium-headless-shell", "chrome-headless-shell")
"""A full browser is no fallback. It connects to a link's host before the user has allowed it, and calls Google."""
LAUNCH_TIMEOUT_S = 60.0
CLOSE_TIMEOUT_S = 2.0
"""Time for each stage of closing: the browser's own exit, the kill, and the driver's exit."""
MARKER_VARIABLE = "FLEET_BROWSER_ID"
PROXY_ONLY_ARGUMENTS = (
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    "--disable-quic",
    "--force-webrtc-ip-handling-policy=disable_non_proxied_udp",  # The headless shell's spelling.
    "--webrtc-ip-handling-policy=disable_non_proxied_udp",
)
"""Turn off the traffic that would not pass through the proxy: DNS prefetching and all UDP."""

_log = logging.getLogger(__name__)


class BrowserProcess:
    """A Chromium with its own Playwright driver, so that replacing it also cures a dead or leaking driver."""

    def __init__(self, settings: BrowserSettings, network: Network) -> None:
        self._settings = settings
        self._proxy = Proxy(network)
        self._marker = secrets.token_hex(8)
        self._playwright: Playwright | None = None
        self._browser: Browser | None = None
        self._driver: psutil.Process | None = None
        self._group_id: int | None = None

    async def launch(self) -> Browser:
        """Start the browser. Call `close` even if this fails. Raises ConfigError."""
        with requires_extra("browser", "ctx.browser"):
            from playwright.async_api import Error, async_playwright
        settings = self._settings
        programs = HEADLESS_PROGRAMS if settings.headless else PROGRAMS
        is_root = sys.platform != "win32" and os.geteuid() == 0
        if settings.sandbox and is_root:
            _log.warning("Chromium has no sandbox when it runs as root; run the worker as another user")
        try:
            self._playwright = await async_playwright().start()
        except Exception as error:  # Playwright raises a plain Exception when its Node.js process exits.
            advice = "see the worker's log, and allow at least 1 GiB if the instance has a memory_gb quota"
            raise ConfigError([f"cannot start Playwright's driver ({error}); {advice}"]) from None
        try:
            self._browser = await self._playwright.chromium.launch(
                executable_path=settings.executable or next(filter(None, map(shutil.which, programs)), None),
                headless=settings.headless,
                chromium_sandbox=settings.sandbox and not is_root,
                args=PROXY_ONLY_ARGUMENTS,
                proxy=await proxy_settings(self._proxy),
                env={**os.environ, MARKER_VARIABLE: self._marker},
                timeout=1000 * LAUNCH_TIMEOUT_S,
            )
        except Error as error:
            _log.warning("%s", error)
            advice = (
                f"install it with `playwright install chromium` or `apt install {programs[0]}`, "
                "and check browser.executable, browser.sandbox and browser.headless"
            )
            raise ConfigError([f"cannot launch a browser ({error.message.splitlines()[0]}); {advice}"]) from None
        async with asyncio.timeout(LAUNCH_TIMEOUT_S):
            await block_files(self._browser)
            session = await self._browser.new_browser_cdp_session()
            processes = (await session.send("SystemInfo.getProcessInfo"))["processInfo"]
        main = psutil.Process(next(each["id"] for each in processes if each["type"] == "browser"))
        self._driver = next((each for each in main.parents() if each.ppid() == os.getpid()), None)
        if sys.platform != "win32" and self._driver and os.getpgid(main.pid) != os.getpgrp():
            self._group_id = os.getpgid(main.pid)
        return self._browser

    @property
    def has_lost_driver(self) -> bool:
        """Whether the driver has died, which Playwright does not report."""
        return self._driver is not None and not is_alive(self._driver)

    async def close(self) -> None:
        """Ask the browser to exit, then kill whatever is left of it and wait for that to end."""
        members = await in_thread(self._members)
        if self._browser:
            with contextlib.suppress(Exception):
                await asyncio.wait_for(self._browser.close(), CLOSE_TIMEOUT_S)
        await in_thread(lambda: _kill(members | self._members()))
        await self._proxy.close()
        # The driver goes last, because it reaps the browser and deletes its profile.
        if self._playwright:
            stopping = asyncio.create_task(self._playwright.stop())
            await asyncio.wait([stopping], timeout=CLOSE_TIMEOUT_S)
            if self._driver:
                await in_thread(_kill, {self._driver})
            with contextlib.suppress(Exception):
                await asyncio.wait_for(stopping, CLOSE_TIMEOUT_S)

    def _members(self) -> set[psutil.Process]:
        """Find the browser's processes.

        No single test finds all: orphans have lost their ancestry, the crash handler leaves the process group, and
        renderers overwrite their environment.
        """
        members: set[psutil.Process] = set()
        with contextlib.suppress(psutil.Error):
            members.update(self._driver.children(recursive=True) if self._driver else ())
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error, OSError):
                is_in_group = sys.platform != "win32" and os.getpgid(process.pid) == self._group_id
                if is_in_group or process.environ().get(MARKER_VARIABLE) == self._marker:
                    members.add(process)
        return members


def _kill(processes: set[psutil.Process]) -> None:
    for process in processes:
        with contextlib.suppress(psutil.Error):
            process.kill()
    deadline_s = time.monotonic() + CLOSE_TIMEOUT_S
    while any(map(is_alive, processes)) and time.monotonic() < deadline_s:
        time.sleep(0.01)
