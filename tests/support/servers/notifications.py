"""Local HTTP and SMTP servers that receive notifications."""

from __future__ import annotations

import json
import ssl
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from aiosmtpd import handlers
from aiosmtpd.controller import Controller

from coordinator.common.tls.certificates import Role, leaf_files
from coordinator.common.tls.provision import ensure
from coordinator.local.ports import free_ports

SECRET = "hunter2"


class _Handler(BaseHTTPRequestHandler):
    server: Webhook

    def do_CONNECT(self) -> None:
        self.send_response(200)
        self.end_headers()
        with suppress(ssl.SSLError), self.server.tls.wrap_socket(self.connection, server_side=True) as tunnel:
            _Handler(tunnel, self.client_address, self.server)

    def do_POST(self) -> None:
        body, status = json.loads(self.rfile.read(int(self.headers["Content-Length"]))), self.server.status
        if status == 200:
            self.server.received.append(body | {"url": self.headers["Host"] + self.path})
        time.sleep(self.server.delay_s)
        self.send_response(status)
        self.send_header("Content-Length", "2")
        self.end_headers()
        self.wfile.write(b"ok")

    def log_message(self, format: str, *args: Any) -> None:
        pass


class Webhook(ThreadingHTTPServer):
    """Records JSON posts. As an HTTPS proxy, it also responds for services whose host name is fixed."""

    def __init__(self, directory: Path) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"json://127.0.0.1:{self.server_port}/{SECRET}"
        self.status = 200
        self.delay_s = 0.0
        self.received: list[dict[str, Any]] = []
        ensure(directory, "webhook", [(Role.WORKER, "webhook")])
        files = leaf_files(directory, Role.WORKER, "webhook")
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.tls.load_cert_chain(files.certificate, files.key)
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    def __exit__(self, *exception: object) -> None:
        self.shutdown()
        self.server_close()


@contextmanager
def mail_server() -> Iterator[tuple[str, list[Message]]]:
    """Run an SMTP server. Yield its Apprise URL and the list of received messages."""
    received: list[Message] = []

    class Mailbox(handlers.Message):
        def handle_message(self, message: Message) -> None:
            received.append(message)

    (port,) = free_ports(1)
    server = Controller(Mailbox(), "127.0.0.1", port, ready_timeout=30)
    server.start()
    try:
        yield f"mailto://127.0.0.1:{port}?from=fleet@example.com&to=ops@example.com", received
    finally:
        server.stop()
