"""How to connect to Consul: [discovery.consul], overridden by Consul's standard environment variables.

The variables describe one machine, so they stay out of `ClusterConfig`, which masters send to joining workers.
"""

from __future__ import annotations

import base64
import re
import ssl
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from coordinator.common.config.addresses import check_address
from coordinator.common.config.settings import ConsulSettings
from coordinator.common.config.text_files import read_text
from coordinator.common.model.errors import ConfigError

_BOOLEANS = {"1": True, "t": True, "true": True, "0": False, "f": False, "false": False}


@dataclass(frozen=True, slots=True)
class ConsulAccess:
    """The address of a Consul agent and the credentials for it."""

    address: str
    """The Consul agent's `host:port`. If `socket_path` is set, it is used only for the Host header."""
    socket_path: str = ""
    tls: ssl.SSLContext | None = None
    server_name: str | None = None
    """The name to expect in Consul's certificate, if it is not the host."""
    token: str = field(default="", repr=False)
    token_file: str = ""
    headers: Mapping[str, str] = field(default_factory=dict, repr=False)

    def __str__(self) -> str:
        return self.socket_path or self.address


def load_access(settings: ConsulSettings, environment: Mapping[str, str]) -> ConsulAccess:
    """Build the Consul address and credentials from `settings`, overridden by the `CONSUL_*` environment variables.

    Reads the token and certificate files that the variables name. Empty variables count as unset. Raises ConfigError.
    """
    variables = {name: value for name, value in environment.items() if value}
    scheme, _, address = variables.get("CONSUL_HTTP_ADDR", settings.address).rstrip("/").rpartition("://")
    default_tls = (scheme or settings.scheme) == "https"
    # As in Consul's own client, CONSUL_HTTP_SSL can only turn TLS on.
    uses_tls = _boolean(variables, "CONSUL_HTTP_SSL", default=False) or default_tls
    socket_path = ""
    if scheme == "unix":
        socket_path, address, uses_tls = address, "localhost", False
    if not re.search(r":\d+$", address):
        address += ":443" if uses_tls else ":80"
    if scheme not in ("", "http", "https", "unix") or check_address(address, allow_wildcard=True):
        # The value is not shown, because a URL can contain a password.
        raise ConfigError(["CONSUL_HTTP_ADDR is invalid; use HOST:PORT, http[s]://HOST:PORT or unix:///PATH"])
    headers = {}
    if login := variables.get("CONSUL_HTTP_AUTH"):
        headers["Authorization"] = (
            "Basic " + base64.b64encode((login if ":" in login else f"{login}:").encode()).decode()
        )
    token_file = variables.get("CONSUL_HTTP_TOKEN_FILE", "")
    return ConsulAccess(
        address=address,
        socket_path=socket_path,
        tls=_tls_context(variables) if uses_tls else None,
        server_name=variables.get("CONSUL_TLS_SERVER_NAME") if uses_tls else None,
        # The configuration loader has already applied CONSUL_HTTP_TOKEN.
        token=(token_file and read_token(token_file)) or settings.token.strip(),
        token_file=token_file,
        headers=headers,
    )


def read_token(path: str) -> str:
    """Return the content of a token file, which may be empty. Raises ConfigError."""
    with _reading(f"CONSUL_HTTP_TOKEN_FILE={path}"):
        words = read_text(Path(path)).split()
        if len(words) > 1:
            raise ValueError("it must contain only the token")
        return "".join(words)


def _tls_context(variables: Mapping[str, str]) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if ca_file := variables.get("CONSUL_CACERT"):
        with _reading(f"CONSUL_CACERT={ca_file}"):
            context.load_verify_locations(ca_file)
    elif ca_path := variables.get("CONSUL_CAPATH"):
        with _reading(f"CONSUL_CAPATH={ca_path}"):
            # Consul loads every file. OpenSSL's `capath` would find only those named by their hash.
            for path in filter(Path.is_file, Path(ca_path).iterdir()):
                context.load_verify_locations(path)
    else:
        context.load_default_certs()
    certificate, key = variables.get("CONSUL_CLIENT_CERT"), variables.get("CONSUL_CLIENT_KEY")
    if certificate and key:
        with _reading(f"CONSUL_CLIENT_CERT={certificate} with CONSUL_CLIENT_KEY={key}"):
            context.load_cert_chain(certificate, key, password="")  # Never prompt for a password.
    elif certificate or key:
        raise ConfigError(["only one of CONSUL_CLIENT_CERT and CONSUL_CLIENT_KEY is set; set both"])
    if not _boolean(variables, "CONSUL_HTTP_SSL_VERIFY", default=True):
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


def _boolean(variables: Mapping[str, str], name: str, *, default: bool) -> bool:
    value = variables.get(name, str(default))
    if value.lower() not in _BOOLEANS:
        raise ConfigError([f"{name}={value} is not a boolean; use true or false"])
    return _BOOLEANS[value.lower()]


@contextmanager
def _reading(source: str) -> Iterator[None]:
    try:
        yield
    except ConfigError as error:
        raise ConfigError([f"cannot load {source}: {error}"]) from None
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or error
        raise ConfigError([f"cannot load {source}: {reason}; correct the variable or the file"]) from None
