"""The process that Windows starts for a service: `python -m coordinator.windows.host ID`.

It runs the daemon as a child, saves its output, and translates service controls to signals. It imports little, because
Windows allows a service only 30 s to connect, even during boot. A Job Object kills the daemon if this process dies, so
a restarted service does not find its data directory locked.
"""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import IO

import servicemanager
import win32service
import win32serviceutil
import winerror

from coordinator.common.runtime import signals
from coordinator.common.runtime.windows import jobs
from coordinator.windows import manager
from coordinator.windows.model import LOG_NAME, Service, service_name

LOG_BYTES_MAX = 16 << 20
POLL_S = 0.5


def append_log(path: Path, data: bytes) -> None:
    """Append to a log, and keep one older file. A full disk or an open viewer must not stop the daemon."""
    with suppress(OSError):
        if path.stat().st_size >= LOG_BYTES_MAX:
            path.replace(f"{path}.1")
    with suppress(OSError), path.open("ab") as file:
        file.write(data)


def _copy_output(pipe: IO[bytes], path: Path) -> None:
    while data := pipe.read(1 << 16):
        append_log(path, data)


class Host(win32serviceutil.ServiceFramework):  # type: ignore[misc]
    """Supervises one daemon. The method names are pywin32's."""

    service: Service

    def __init__(self, arguments: list[str]) -> None:
        self._stop_requested = threading.Event()
        self._process: subprocess.Popen[bytes] | None = None
        self._log = Path(self.service.directory, LOG_NAME)
        super().__init__(arguments)

    def GetAcceptedControls(self) -> int:
        # The ordinary shutdown notification allows only 5 s, which is too short for a handoff.
        stop = win32service.SERVICE_ACCEPT_STOP | win32service.SERVICE_ACCEPT_PRESHUTDOWN
        return int(stop | win32service.SERVICE_ACCEPT_PARAMCHANGE)

    def SvcStop(self) -> None:
        self.ReportServiceStatus(win32service.SERVICE_STOP_PENDING)
        self._stop_requested.set()

    def SvcOther(self, control: int) -> None:
        if control == win32service.SERVICE_CONTROL_PRESHUTDOWN:
            self.SvcStop()
        elif control == win32service.SERVICE_CONTROL_PARAMCHANGE and self._process is not None:
            signals.send(self._process.pid, signals.SIGHUP)

    def SvcDoRun(self) -> None:
        try:
            status = self._run_daemon()
        except OSError as error:
            append_log(self._log, f"cannot run in {self.service.working_directory}: {error}\n".encode())
            status = 1
        if status and not self._stop_requested.is_set():
            # An exit code triggers the recovery actions. If this method returned, pywin32 would report success.
            self.ReportServiceStatus(
                win32service.SERVICE_STOPPED, 0, winerror.ERROR_SERVICE_SPECIFIC_ERROR, jobs.signed_status(status)
            )
            os._exit(1)

    def _run_daemon(self) -> int:
        # The worker has its own jobs for runs, and a master's local instances must outlive it.
        job = jobs.Job(includes_descendants=False)
        self._process = process = subprocess.Popen(
            [sys.executable, "-P", *self.service.arguments],
            cwd=self.service.working_directory,
            bufsize=0,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            **jobs.start_options(sys.executable, {**os.environ, **self.service.environment}),
        )
        job.adopt(process.pid)
        copier = threading.Thread(target=_copy_output, args=(process.stdout, self._log), daemon=True)
        copier.start()
        while process.poll() is None:
            if self._stop_requested.wait(POLL_S):
                self._stop_daemon(process)
        copier.join(POLL_S)
        return process.returncode

    def _stop_daemon(self, process: subprocess.Popen[bytes]) -> None:
        signals.send(process.pid)
        deadline_s = time.monotonic() + self.service.stop_timeout_s
        while time.monotonic() < deadline_s:
            self.ReportServiceStatus(win32service.SERVICE_STOP_PENDING)
            with suppress(subprocess.TimeoutExpired):
                process.wait(POLL_S)
                return
        append_log(self._log, f"killing the process: it did not stop within {self.service.stop_timeout_s} s\n".encode())
        process.kill()
        process.wait()


def main(service_id: str) -> None:
    """Connect to the Service Control Manager and run the service until it stops."""
    Host.service, Host._svc_name_ = manager.read(service_id), service_name(service_id)
    servicemanager.Initialize(Host._svc_name_, None)
    servicemanager.PrepareToHostSingle(Host)
    servicemanager.StartServiceCtrlDispatcher()


if __name__ == "__main__":
    main(sys.argv[1])
