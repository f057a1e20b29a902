"""The entry point of a fork server, which imports libraries once and forks handler processes. Linux only.

Invariants:

1. The server has no thread, no code of the app, and no connection but the executor's. It never sees a user's data.
2. It is confined like a handler process. Each forked process closes that connection and enters a Landlock domain of its
   own before it runs the app, so it cannot command, trace or signal the server or another handler process.
3. It reaps a process only when told to. Until then, the executor can read the exit status and use the pid.

tasks/executor/forking/ is the other side.
"""

from __future__ import annotations

import gc
import os
import socket
import sys
import tempfile
from contextlib import suppress

if __name__ == "__main__":
    gc.disable()  # Until the imports are done, as in main.py.

import msgspec

from coordinator.common.runtime.procfs import overwrite_in_proc
from coordinator.common.runtime.sources import RELEASE_VARIABLE
from worker_agent.base.process.restrictions import landlock
from worker_agent.base.process.watchdog_main import RUN_ID_VARIABLE
from worker_agent.common.protocol.forking import (
    HANDLER_MODULE,
    PACKET_BYTES_MAX,
    SERVER_MODULE,
    Answer,
    Fork,
    Prepare,
    Reap,
)
from worker_agent.handler import main as handler
from worker_agent.handler.shared_imports import CannotFork, SharedImports


def _serve(target: str) -> None:
    """Answer the executor until it disconnects, and then exit. Only a forked process returns."""
    control = socket.socket(fileno=sys.stdin.fileno())

    def answer(message: Answer) -> None:
        control.send(msgspec.json.encode(message))

    prepare = msgspec.json.decode(control.recv(PACKET_BYTES_MAX), type=Prepare)
    try:
        imports = SharedImports(target, prepare)
    except CannotFork as error:
        answer(Answer(refusal=str(error)))
        os._exit(0)
    gc.freeze()  # A collection in a forked process would copy every page.
    gc.enable()
    answer(Answer())

    decoder = msgspec.json.Decoder(Fork | Reap)
    while True:
        packet, descriptors, _flags, _address = socket.recv_fds(control, PACKET_BYTES_MAX, 1)
        if not packet:
            os._exit(0)
        request = decoder.decode(packet)
        if isinstance(request, Reap):
            with suppress(ChildProcessError):
                os.waitpid(request.process_id, 0)
            continue
        [output] = descriptors
        try:
            imports.check(request.variables.get(RELEASE_VARIABLE, ""), is_new_version=request.is_new_version)
            process_id = os.fork()  # noqa: TID251 - this is not a daemon.
        except (CannotFork, OSError) as error:
            answer(Answer(refusal=str(error)))
        else:
            if not process_id:
                control.detach()  # Its descriptor is about to be replaced.
                _become_handler(request, output, is_confined=prepare.is_confined)
                return
            answer(Answer(process_id=process_id))
        os.close(output)


def _become_handler(request: Fork, output: int, *, is_confined: bool) -> None:
    """Give a forked process its own session, standard streams, Landlock domain, variables and random seed."""
    os.setsid()
    null = os.open(os.devnull, os.O_RDWR)
    os.dup2(null, sys.stdin.fileno())
    os.dup2(output, sys.stdout.fileno())
    os.dup2(output, sys.stderr.fileno())
    os.close(null)
    os.close(output)
    if is_confined:
        landlock.enter_own_domain()

    # The watchdog finds a process and its forks by the id in /proc, and an operator by the command line.
    overwrite_in_proc("environ", os.environ[RUN_ID_VARIABLE].encode(), request.run_id.encode())
    overwrite_in_proc("cmdline", SERVER_MODULE.encode(), HANDLER_MODULE.encode())
    os.environ.update(request.variables)
    os.environ[RUN_ID_VARIABLE] = request.run_id
    tempfile.tempdir = None

    # Python's `random` and OpenSSL reseed themselves after a fork.
    if "numpy.random" in sys.modules:
        sys.modules["numpy.random"].seed()


if __name__ == "__main__":
    handler.install_patches()
    _serve(sys.argv[1])
    handler.main(sys.argv[1])
