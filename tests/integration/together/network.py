"""What lies around the hosts of `run_on_hosts`: a public name with a certificate, and a way to reach the stand-ins."""

from __future__ import annotations

import base64
import hashlib
import socket
import ssl
import subprocess
import threading
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from tools.dev.telephone import PUBLIC_URL

OUTSIDE = "10.9.0.100"
"""The address of the proxy, the operator, the people and the stand-ins."""
PUBLIC_NAME = urlsplit(PUBLIC_URL).netloc


class PublicName:
    """Makes PUBLIC_NAME resolve to OUTSIDE in this mount namespace, and issues its certificate."""

    def __init__(self, directory: Path) -> None:
        hosts = directory / "hosts"
        hosts.write_text(f"{Path('/etc/hosts').read_text()}\n{OUTSIDE} {PUBLIC_NAME}\n")
        subprocess.run(["mount", "--bind", hosts, "/etc/hosts"], check=True)

        self.pem = directory / "site.pem"
        """The certificate and its key."""
        command = f"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN={PUBLIC_NAME} -keyout -".split()
        command += ["-addext", f"subjectAltName=DNS:{PUBLIC_NAME}"]
        self.pem.write_bytes(subprocess.run(command, check=True, capture_output=True).stdout)
        self.trust = ssl.create_default_context(cafile=self.pem)

    @property
    def key_hash(self) -> str:
        """The name of the key for Chromium, which has no option for a CA file."""
        key = x509.load_pem_x509_certificate(self.pem.read_bytes()).public_key()
        encoded = key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
        return base64.b64encode(hashlib.sha256(encoded).digest()).decode()


def expose(url: str) -> str:
    """Forward a port of OUTSIDE to a server that listens on loopback. Return its URL for the hosts."""
    port = urlsplit(url).port
    assert port is not None
    listener = socket.create_server((OUTSIDE, port))

    def accept() -> None:
        while True:
            client, _ = listener.accept()
            threading.Thread(target=_forward, args=(client, port), daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    return url.replace("127.0.0.1", OUTSIDE)


def _forward(client: socket.socket, port: int) -> None:
    with suppress(OSError), client, socket.create_connection(("127.0.0.1", port)) as server:
        requests = threading.Thread(target=_copy, args=(client, server), daemon=True)
        requests.start()
        _copy(server, client)
        requests.join()


def _copy(source: socket.socket, target: socket.socket) -> None:
    with suppress(OSError):
        while chunk := source.recv(1 << 16):
            target.sendall(chunk)
    with suppress(OSError):
        target.shutdown(socket.SHUT_WR)
