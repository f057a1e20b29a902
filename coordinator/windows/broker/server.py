"""Run a broker: `python -m coordinator.windows.broker.server TIER DIRECTORY`, with the policy in its environment.

A request is on disk in the audit log before it is performed. If the log cannot be written, the request is denied.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import secrets
import signal
import sys
import threading
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import psutil
from pydantic import ValidationError

from coordinator.common.config.settings import LoggingSettings
from coordinator.common.model.errors import Forbidden
from coordinator.common.runtime import logs, signals
from coordinator.common.runtime.windows import acl
from coordinator.windows.broker import pipe
from coordinator.windows.broker.operations import perform
from coordinator.windows.broker.policy import POLICY_VARIABLE, BrokerPolicy, Request, Response

AUDIT_NAME = "audit.jsonl"
CONNECTIONS_MAX = 32

_log = logging.getLogger(__name__)


class BrokerServer:
    """Authorizes, audits and performs requests, each in its own thread."""

    def __init__(self, policy: BrokerPolicy, directory: Path) -> None:
        self._policy = policy
        self._audit_path = directory / AUDIT_NAME
        self._audit_lock = threading.Lock()
        self._slots = threading.Semaphore(CONNECTIONS_MAX)

    def serve(self, tier: str) -> None:
        """Accept connections forever. Raises OSError if the pipe cannot be created."""
        for connection in pipe.accept(tier, map(acl.lookup, self._policy.clients)):
            self._slots.acquire()
            threading.Thread(target=self._respond, args=(connection,), daemon=True).start()

    def drain(self) -> None:
        """Wait for the current requests, and start no others."""
        for _ in range(CONNECTIONS_MAX):
            self._slots.acquire()

    def _respond(self, connection: pipe.Connection) -> None:
        try:
            with closing(connection):
                message = connection.receive()
                connection.send(self._handle(message, *connection.client()).model_dump_json().encode())
        except OSError as error:
            _log.warning("dropped a connection: %s", error)
        finally:
            self._slots.release()

    def _handle(self, message: bytes, account: str, process_id: int) -> Response:
        record: dict[str, object] = {"id": secrets.token_hex(8), "account": account, "client_process_id": process_id}
        try:
            request = Request.model_validate_json(message)
            record |= request.model_dump(exclude={"data", "value"}, exclude_defaults=True)
            self._policy.authorize(request)
            if not self._audit(record | {"outcome": "allowed"}):
                raise Forbidden("the broker cannot write its audit log")
            response = perform(self._policy, request)
        except ValidationError:
            response = Response(outcome="denied", error="malformed request")
        except Forbidden as error:
            response = Response(outcome="denied", error=str(error))
        except (OSError, ValueError, OverflowError, psutil.Error) as error:
            response = Response(outcome="failed", error=str(error))
        self._audit(record | {"outcome": response.outcome, "error": response.error})
        return response

    def _audit(self, record: dict[str, object]) -> bool:
        """Append a record durably, and return whether that succeeded."""
        try:
            with self._audit_lock, self._audit_path.open("ab") as file:
                file.write(json.dumps({"time": datetime.now(UTC).isoformat(), **record}).encode() + b"\n")
                file.flush()
                os.fsync(file.fileno())
        except OSError as error:
            _log.error("cannot write the audit log: %s", error)
            return False
        return True


async def main(tier: str, directory: str) -> None:
    """Serve until SIGTERM, then finish the current requests and exit."""
    logs.configure(LoggingSettings(), f"{tier}-broker")
    server = BrokerServer(BrokerPolicy.model_validate_json(os.environ.pop(POLICY_VARIABLE)), Path(directory))

    def stop(_: int) -> None:
        server.drain()
        os._exit(0)  # The accepting thread cannot be interrupted.

    signals.add_handler(signal.SIGTERM, stop)
    await asyncio.to_thread(server.serve, tier)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
