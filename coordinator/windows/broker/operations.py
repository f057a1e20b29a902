"""Perform requests that the policy has allowed.

The policy checks names. A link could make an allowed name refer to another file, so each file is checked again through
its open handle, before anything is read or changed.
"""

from __future__ import annotations

import ctypes
import os
import subprocess
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any, assert_never

import win32api
import win32con
import win32file

from coordinator.common.model.errors import Forbidden
from coordinator.common.runtime.windows import jobs
from coordinator.common.runtime.windows.errors import os_errors
from coordinator.windows.broker.policy import (
    COMMAND_TIMEOUT_S,
    DATA_BYTES_MAX,
    BrokerPolicy,
    Command,
    Device,
    Request,
    Response,
    fold_case,
)

_SHARE = win32file.FILE_SHARE_READ | win32file.FILE_SHARE_WRITE
"""Without FILE_SHARE_DELETE, nobody can rename the file while it is open."""


def perform(policy: BrokerPolicy, request: Request) -> Response:
    """Perform an authorized request. Raises Forbidden, OSError or psutil.Error."""
    with os_errors(request.target):
        match request.operation:
            case "read_file":
                return Response(data=_read_file(request.target))
            case "write_file":
                _write_file(request.target, request.data)
            case "read_registry":
                return Response(value=_read_registry(request.target, request.name))
            case "write_registry":
                _write_registry(request.target, request.name, request.value)
            case "stop_process":
                _stop_process(request.target, request.process_id)
            case "run":
                return _run(policy.commands[request.target], request.arguments)
            case "control_device":
                return Response(data=_control_device(policy.devices[request.target], request.data))
            case _:
                assert_never(request.operation)
    return Response()


@contextmanager
def _open_exactly(path: str, access: int, creation: int = win32file.OPEN_EXISTING) -> Iterator[Any]:
    flags = win32file.FILE_FLAG_BACKUP_SEMANTICS | win32file.FILE_FLAG_OPEN_REPARSE_POINT
    with closing(win32file.CreateFileW(path, access, _SHARE, None, creation, flags)) as handle:
        attributes, *_, links, _, _ = win32file.GetFileInformationByHandle(handle)
        actual = win32file.GetFinalPathNameByHandle(handle, 0).removeprefix("\\\\?\\")
        has_other_names = links > 1 and not attributes & win32con.FILE_ATTRIBUTE_DIRECTORY
        if (
            has_other_names
            or attributes & win32con.FILE_ATTRIBUTE_REPARSE_POINT
            or fold_case(actual) != fold_case(path)
        ):
            raise Forbidden(f"{path} involves a link or a short name, which the broker does not follow")
        yield handle


def _read_file(path: str) -> bytes:
    with _open_exactly(path, win32file.GENERIC_READ) as handle:
        _, data = win32file.ReadFile(handle, DATA_BYTES_MAX + 1)
    if len(data) > DATA_BYTES_MAX:
        raise Forbidden(f"{path} is larger than {DATA_BYTES_MAX} bytes")
    return bytes(data)


def _write_file(path: str, data: bytes) -> None:
    # Check the directory first, because opening the file may create it.
    with (
        _open_exactly(os.path.dirname(path), win32file.GENERIC_READ),
        _open_exactly(path, win32file.GENERIC_WRITE, win32file.OPEN_ALWAYS) as handle,
    ):
        win32file.WriteFile(handle, data)
        win32file.SetEndOfFile(handle)
        win32file.FlushFileBuffers(handle)


def _read_registry(key: str, name: str) -> int | str:
    handle = win32api.RegOpenKeyEx(win32con.HKEY_LOCAL_MACHINE, key.removeprefix("HKLM\\"))
    value, kind = win32api.RegQueryValueEx(handle, name)
    if not isinstance(value, int | str):
        raise Forbidden(f"{name!r} in {key} is neither a string nor a number")
    return int(value) % (1 << 32) if kind == win32con.REG_DWORD else value


def _write_registry(key: str, name: str, value: int | str) -> None:
    handle = win32api.RegCreateKey(win32con.HKEY_LOCAL_MACHINE, key.removeprefix("HKLM\\"))
    win32api.RegSetValueEx(handle, name, 0, win32con.REG_DWORD if isinstance(value, int) else win32con.REG_SZ, value)


def _stop_process(program: str, process_id: int) -> None:
    # The open handle keeps the process id from being reused between the check and the kill.
    access = win32con.PROCESS_TERMINATE | win32con.PROCESS_QUERY_LIMITED_INFORMATION
    with closing(win32api.OpenProcess(access, False, process_id)) as handle:
        if fold_case(_executable(handle)) != fold_case(program):
            raise Forbidden(f"process {process_id} is not {program}")
        win32api.TerminateProcess(handle, jobs.KILLED_STATUS)


def _executable(process: Any) -> str:
    """Return the path of an open process's program, or "" if it is unavailable."""
    path, size = ctypes.create_unicode_buffer(32_768), ctypes.c_ulong(32_768)
    query = ctypes.windll.kernel32.QueryFullProcessImageNameW  # type: ignore[attr-defined]
    return path.value if query(ctypes.c_void_p(int(process)), 0, path, ctypes.byref(size)) else ""


def _run(command: Command, arguments: tuple[str, ...]) -> Response:
    job = jobs.Job()
    with subprocess.Popen(
        [command.program, *command.arguments, *arguments],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        **jobs.start_options(command.program, os.environ),
    ) as process:
        assert process.stdout is not None
        job.adopt(process.pid)
        timer = threading.Timer(COMMAND_TIMEOUT_S, job.kill)
        timer.start()
        try:
            output = process.stdout.read(DATA_BYTES_MAX)
            while process.stdout.read(DATA_BYTES_MAX):
                pass
            return Response(value=process.wait(), data=output)
        finally:
            timer.cancel()
            job.kill()


def _control_device(device: Device, data: bytes) -> bytes:
    access = device.control_code >> 14 & 3  # A control code includes the access that it requires.
    with closing(win32file.CreateFileW(device.path, access, _SHARE, None, win32file.OPEN_EXISTING, 0)) as handle:
        return bytes(win32file.DeviceIoControl(handle, device.control_code, data or None, 1 << 16))
