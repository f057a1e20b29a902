"""Consul's standard environment variables."""

import pytest

from coordinator.common.config.settings import ConsulSettings
from coordinator.common.discovery.consul_access import load_access
from coordinator.common.model.errors import ConfigError


@pytest.mark.parametrize(
    ("url", "ssl", "address", "uses_tls"),
    [
        ("", "", "127.0.0.1:8500", False),
        ("consul:8501", "TRUE", "consul:8501", True),
        ("http://[::1]:8500/", "", "[::1]:8500", False),
        ("https://consul", "false", "consul:443", True),
    ],
)
def test_addresses(url: str, ssl: str, address: str, uses_tls: bool) -> None:
    """The scheme and the port are optional."""
    access = load_access(ConsulSettings(), {"CONSUL_HTTP_ADDR": url, "CONSUL_HTTP_SSL": ssl})
    assert (access.address, access.tls is not None) == (address, uses_tls)


@pytest.mark.parametrize("name", ["HTTP_ADDR", "HTTP_SSL", "HTTP_TOKEN_FILE", "CACERT", "CAPATH", "CLIENT_KEY"])
def test_an_error_names_the_variable(name: str) -> None:
    """A bad value stops the daemon at startup."""
    with pytest.raises(ConfigError, match=f"CONSUL_{name}"):
        load_access(ConsulSettings(scheme="https"), {f"CONSUL_{name}": "/no/such thing"})


def test_secrets_are_not_shown() -> None:
    """The token and the password are only for requests."""
    access = load_access(ConsulSettings(token="hunter2"), {"CONSUL_HTTP_AUTH": "a:b"})
    assert access.headers == {"Authorization": "Basic YTpi"}
    assert not any(secret in f"{access} {access!r}" for secret in ("hunter2", "YTpi"))
