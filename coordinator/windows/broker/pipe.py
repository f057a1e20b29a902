"""The broker's named pipe. Each connection carries one request and one response. All functions raise OSError."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from typing import Any

import pywintypes
import win32api
import win32con
import win32event
import win32file
import win32pipe
import win32security
import winerror

from coordinator.common.runtime.windows import acl
from coordinator.common.runtime.windows.errors import os_errors
from coordinator.windows.broker.policy import DATA_BYTES_MAX

MESSAGE_BYTES_MAX = 2 * DATA_BYTES_MAX
BUFFER_BYTES = 1 << 16
IO_TIMEOUT_S = 10.0
CLIENT_ACCESS = 0x12019B
"""Read and write. GENERIC_WRITE would also let a client add a pipe instance and pose as the broker."""


def _name(tier: str) -> str:
    return rf"\\.\pipe\fleet-coordinator-{tier}-broker"


def _overlapped() -> Any:
    overlapped = pywintypes.OVERLAPPED()
    overlapped.hEvent = win32event.CreateEvent(None, True, False, None)
    return overlapped


class Connection:
    """One end of a connected pipe."""

    def __init__(self, handle: Any) -> None:
        self.handle = handle

    def send(self, message: bytes) -> None:
        """Send one message."""
        with os_errors():
            win32file.WriteFile(self.handle, message, overlapped := _overlapped())
            self._finish(overlapped, IO_TIMEOUT_S)

    def receive(self, timeout_s: float = IO_TIMEOUT_S) -> bytes:
        """Receive one message of at most MESSAGE_BYTES_MAX."""
        with os_errors():
            buffer = win32file.AllocateReadBuffer(MESSAGE_BYTES_MAX)
            win32file.ReadFile(self.handle, buffer, overlapped := _overlapped())
            return bytes(buffer[: self._finish(overlapped, timeout_s)])

    def _finish(self, overlapped: Any, timeout_s: float) -> int:
        if win32event.WaitForSingleObject(overlapped.hEvent, round(timeout_s * 1_000)) == win32event.WAIT_TIMEOUT:
            win32file.CancelIo(self.handle)
        # Wait even after cancelling, because the system uses the buffer until then.
        with os_errors(ignore=(winerror.ERROR_OPERATION_ABORTED,)):
            return int(win32file.GetOverlappedResult(self.handle, overlapped, True))
        raise TimeoutError(f"timed out after {timeout_s:g} s")

    def client(self) -> tuple[str, int]:
        """Return the client's SID and process id. Call it on the server, after `receive`."""
        with os_errors():
            win32security.ImpersonateNamedPipeClient(self.handle)
            try:
                token = win32security.OpenThreadToken(win32api.GetCurrentThread(), win32security.TOKEN_QUERY, True)
            finally:
                win32security.RevertToSelf()
            return acl.token_user(token), win32pipe.GetNamedPipeClientProcessId(self.handle)

    def close(self) -> None:
        """Close this end. The other can still read what was sent."""
        self.handle.close()


def accept(tier: str, client_sids: Iterable[str]) -> Iterator[Connection]:
    """Yield local connections from these accounts and from administrators. Fails if the pipe already exists."""
    attributes = acl.private_attributes(dict.fromkeys(client_sids, CLIENT_ACCESS))

    def create(flags: int) -> Any:
        return win32pipe.CreateNamedPipe(
            _name(tier),
            win32pipe.PIPE_ACCESS_DUPLEX | win32file.FILE_FLAG_OVERLAPPED | flags,
            win32pipe.PIPE_TYPE_MESSAGE | win32pipe.PIPE_READMODE_MESSAGE | win32pipe.PIPE_REJECT_REMOTE_CLIENTS,
            win32pipe.PIPE_UNLIMITED_INSTANCES,
            BUFFER_BYTES,
            BUFFER_BYTES,
            0,
            attributes,
        )

    with os_errors(_name(tier)):
        listening = create(win32pipe.FILE_FLAG_FIRST_PIPE_INSTANCE)
        while True:
            with os_errors(ignore=(winerror.ERROR_NO_DATA,)):  # The client has already left.
                if win32pipe.ConnectNamedPipe(listening, overlapped := _overlapped()) == winerror.ERROR_IO_PENDING:
                    win32file.GetOverlappedResult(listening, overlapped, True)
            # Create the next instance first, so that the name is never free for another process to take.
            connected, listening = listening, create(0)
            yield Connection(connected)


def connect(tier: str) -> Connection:
    """Connect to a broker. It can identify the caller but cannot act as the caller."""
    flags = win32file.FILE_FLAG_OVERLAPPED | win32con.SECURITY_SQOS_PRESENT | win32file.SECURITY_IDENTIFICATION
    deadline_s = time.monotonic() + IO_TIMEOUT_S
    while True:
        with os_errors(_name(tier), ignore=(winerror.ERROR_PIPE_BUSY,) if time.monotonic() < deadline_s else ()):
            handle = win32file.CreateFile(_name(tier), CLIENT_ACCESS, 0, None, win32file.OPEN_EXISTING, flags, None)
            break
        time.sleep(0.01)
    with os_errors(_name(tier)):
        # While the broker is stopped, any user can create a pipe with its name.
        descriptor = win32security.GetKernelObjectSecurity(handle, win32security.OWNER_SECURITY_INFORMATION)
        owner = win32security.ConvertSidToStringSid(descriptor.GetSecurityDescriptorOwner())
        if owner not in (*acl.trusted_accounts(), acl.LOCAL_SERVICE):
            raise ConnectionRefusedError(f"{_name(tier)} belongs to the untrusted account {owner}")
        win32pipe.SetNamedPipeHandleState(handle, win32pipe.PIPE_READMODE_MESSAGE, None, None)
    return Connection(handle)
