"""Create and control services through the Service Control Manager. All functions block and raise OSError.

A service's definition is stored under its registry key, where only administrators can change it and only they and the
service's account can read it. Windows deletes it with the service.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from typing import Any

import win32api
import win32con
import win32service
import winerror

from coordinator.common.runtime.windows import acl
from coordinator.common.runtime.windows.errors import os_errors
from coordinator.windows.model import NAME_PREFIX, Service, service_name

RESTART_DELAYS_MS = (5_000, 10_000, 30_000)
"""Windows repeats the last delay for all further failures."""
FAILURE_RESET_S = 86_400
TRANSITION_TIMEOUT_S = 60
POLL_S = 0.1
STATES = {
    win32service.SERVICE_STOPPED: "stopped",
    win32service.SERVICE_START_PENDING: "starting",
    win32service.SERVICE_STOP_PENDING: "stopping",
    win32service.SERVICE_RUNNING: "running",
}


def _key(service_id: str) -> str:
    return rf"SYSTEM\CurrentControlSet\Services\{service_name(service_id)}\Definition"


@contextmanager
def _manager(access: int) -> Iterator[Any]:
    with os_errors("Service Control Manager"):
        handle = win32service.OpenSCManager(None, None, access)
        try:
            yield handle
        finally:
            win32service.CloseServiceHandle(handle)


@contextmanager
def open_service(service_id: str, access: int = win32service.SERVICE_ALL_ACCESS) -> Iterator[Any]:
    """Yield a handle to the service."""
    with _manager(win32service.SC_MANAGER_CONNECT) as manager, os_errors(service_name(service_id)):
        handle = win32service.OpenService(manager, service_name(service_id), access)
        try:
            yield handle
        finally:
            win32service.CloseServiceHandle(handle)


def check_access() -> None:
    """Raise PermissionError unless this process may create services."""
    with _manager(win32service.SC_MANAGER_CREATE_SERVICE):
        pass


def install(service: Service, *, password: str | None = None, restarts: bool = True) -> None:
    """Create a stopped service. If `restarts` is true, Windows starts it at boot and after a failure."""
    name, readers = service_name(service.id), {acl.lookup(service.account): win32con.KEY_READ}
    with _manager(win32service.SC_MANAGER_CREATE_SERVICE) as manager, os_errors(name):
        handle = win32service.CreateService(
            manager,
            name,
            f"Fleet Coordinator {service.id}",
            win32service.SERVICE_ALL_ACCESS,
            win32service.SERVICE_WIN32_OWN_PROCESS,
            win32service.SERVICE_AUTO_START if restarts else win32service.SERVICE_DEMAND_START,
            win32service.SERVICE_ERROR_NORMAL,
            subprocess.list2cmdline([sys.executable, "-I", "-m", f"{__package__}.host", service.id]),
            None,  # Load order group.
            False,  # Fetch tag.
            None,  # Dependencies.
            service.account,
            password,
        )
        try:
            key, _ = win32api.RegCreateKeyEx(
                win32con.HKEY_LOCAL_MACHINE,
                _key(service.id),
                win32con.KEY_WRITE,
                SecurityAttributes=acl.private_attributes(readers, owner=acl.ADMINISTRATORS),
            )
            win32api.RegSetValueEx(key, "", 0, win32con.REG_SZ, json.dumps(asdict(service)))
            for level, value in _settings(service, restarts):
                with os_errors(name, ignore=(winerror.ERROR_INVALID_LEVEL,)):  # Wine lacks some settings.
                    win32service.ChangeServiceConfig2(handle, level, value)
        except BaseException:
            win32service.DeleteService(handle)
            raise
        finally:
            win32service.CloseServiceHandle(handle)


def _settings(service: Service, restarts: bool) -> Iterator[tuple[int, object]]:
    yield win32service.SERVICE_CONFIG_DESCRIPTION, f"Fleet Coordinator {service.role}. Log: {service.directory}"
    yield win32service.SERVICE_CONFIG_PRESHUTDOWN_INFO, service.stop_timeout_s * 1_000
    if restarts:
        actions = [(win32service.SC_ACTION_RESTART, delay_ms) for delay_ms in RESTART_DELAYS_MS]
        recovery = {"ResetPeriod": FAILURE_RESET_S, "RebootMsg": "", "Command": "", "Actions": actions}
        yield win32service.SERVICE_CONFIG_FAILURE_ACTIONS, recovery
        yield win32service.SERVICE_CONFIG_FAILURE_ACTIONS_FLAG, True  # Also after a non-zero exit status.


def read(service_id: str) -> Service:
    """Return a service's definition."""
    with os_errors(service_name(service_id)):
        text, _ = win32api.RegQueryValueEx(win32api.RegOpenKeyEx(win32con.HKEY_LOCAL_MACHINE, _key(service_id)), "")
    return Service(**json.loads(text))


def states() -> dict[str, str]:
    """Return the state of each of our services on this machine, by id."""
    with _manager(win32service.SC_MANAGER_ENUMERATE_SERVICE) as manager:
        return {
            name.removeprefix(NAME_PREFIX): STATES.get(status[1], "paused")
            for name, title, status in win32service.EnumServicesStatus(manager)
            if name.startswith(NAME_PREFIX) and title.startswith("Fleet Coordinator")
        }


def wait_while(service_id: str, passing: tuple[str, ...], timeout_s: float) -> str:
    """Return the service's state once it is not in `passing`, or after the timeout."""
    deadline_s = time.monotonic() + timeout_s
    with open_service(service_id, win32service.SERVICE_QUERY_STATUS) as handle:
        while True:
            state = STATES.get(win32service.QueryServiceStatus(handle)[1], "paused")
            if state not in passing or time.monotonic() >= deadline_s:
                return state
            time.sleep(POLL_S)


def start(service_id: str) -> None:
    """Start a service unless it is running."""
    running = (winerror.ERROR_SERVICE_ALREADY_RUNNING,)
    with open_service(service_id) as handle, os_errors(service_name(service_id), ignore=running):
        deadline_s = time.monotonic() + TRANSITION_TIMEOUT_S
        while True:
            try:
                win32service.StartService(handle, None)
                return
            except win32service.error as error:
                # The service database can be locked while another service starts.
                if error.winerror != winerror.ERROR_SERVICE_DATABASE_LOCKED or time.monotonic() >= deadline_s:
                    raise
            time.sleep(POLL_S)


def reload(service_id: str) -> None:
    """Send the equivalent of SIGHUP."""
    with open_service(service_id) as handle:
        win32service.ControlService(handle, win32service.SERVICE_CONTROL_PARAMCHANGE)


def stop(service_id: str) -> None:
    """Stop a service gracefully unless it is stopped, and wait for it."""
    if wait_while(service_id, ("starting",), TRANSITION_TIMEOUT_S) == "stopped":
        return
    stopping = winerror.ERROR_SERVICE_NOT_ACTIVE, winerror.ERROR_SERVICE_CANNOT_ACCEPT_CTRL
    with open_service(service_id) as handle, os_errors(service_name(service_id), ignore=stopping):
        win32service.ControlService(handle, win32service.SERVICE_CONTROL_STOP)
    timeout_s = read(service_id).stop_timeout_s + TRANSITION_TIMEOUT_S
    if wait_while(service_id, ("running", "stopping"), timeout_s) != "stopped":
        raise TimeoutError(f"{service_name(service_id)} did not stop within {timeout_s} s")


def uninstall(service_id: str) -> None:
    """Stop and delete a service. Its files remain."""
    stop(service_id)
    deleted = (winerror.ERROR_SERVICE_MARKED_FOR_DELETE,)
    with open_service(service_id) as handle, os_errors(service_name(service_id), ignore=deleted):
        win32service.DeleteService(handle)
