"""The one parser of `host:port`."""

import pytest

from coordinator.common.config.addresses import check_address, is_loopback, is_wildcard, join_address, split_address
from coordinator.common.model.errors import InvalidRequest

BAD_PORTS = ["", "host", "host:", "host:70000", "host:-1", "host:+1", "host:1_0", "host:http", "host:٣", "host: 80"]
BAD_IPV6 = ["::1", "fd00::1", "::1:80", "2001:db8:0:0:0:0:0:8001", "[::1]", "[::1:80", "::1]:80", "[::1]x:80"]
BAD_HOSTS = ["my host:80", "host :80", "http://host:80", "[[::1]]:80"]


@pytest.mark.parametrize(
    ("text", "parts"),
    [
        ("127.0.0.1:7201", ("127.0.0.1", 7201)),
        ("db_1.example.com.:65535", ("db_1.example.com.", 65_535)),
        ("[::1]:80", ("::1", 80)),
        ("[fe80::1%eth0]:80", ("fe80::1%eth0", 80)),
        ("0.0.0.0:0", ("0.0.0.0", 0)),
    ],
)
def test_addresses_round_trip(text, parts):
    """Whatever the configuration accepts can be split, also with spaces around it, and joined again."""
    assert check_address(text, port_min=0, allow_wildcard=True) is None
    assert split_address(text) == split_address(f" {text}\n") == parts
    assert join_address(*parts) == text


@pytest.mark.parametrize("text", [":7201", "7201"])
def test_an_address_without_a_host_means_loopback(text):
    """A daemon accepts remote connections only if its address says so."""
    assert split_address(text) == ("127.0.0.1", 7201)
    assert is_loopback(text)


@pytest.mark.parametrize("text", [*BAD_PORTS, *BAD_IPV6, *BAD_HOSTS, pytest.param("host:" + "9" * 5_000, id="long")])
def test_an_invalid_address_is_refused(text):
    """The error quotes the text, and says what to write."""
    assert check_address(text)
    with pytest.raises(InvalidRequest, match="write host:port") as refusal:
        split_address(text)
    assert repr(text) in str(refusal.value)


def test_loopback_and_wildcard_addresses_of_both_ip_versions():
    """Only the host counts."""
    addresses = ["127.0.0.2:1", "[::1]:1", "LocalHost:1", "0.0.0.0:1", "[::]:1", "[fd00::1]:1", "example.com:1"]
    assert list(filter(is_loopback, addresses)) == addresses[:3]
    assert list(filter(is_wildcard, addresses)) == addresses[3:5]
