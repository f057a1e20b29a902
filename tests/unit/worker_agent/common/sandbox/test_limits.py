"""The decisions about a sandbox's hosts and disk."""

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from coordinator.common.model.hosts import Destination, HostRule
from worker_agent.common.sandbox.disk import DiskLimit
from worker_agent.common.sandbox.policy import EgressPolicy


def test_a_block_reaches_only_its_listed_hosts() -> None:
    policy = EgressPolicy((), only=map(HostRule.parse, ["pypi.org", "*.github.com:443", "8.8.8.0/24"]))
    listed = [("pypi.org", 80), ("api.github.com", 443), ("a.b.github.com", 443), ("8.8.8.8", 53)]
    others = [
        ("a.pypi.org", 80),
        ("github.com", 443),
        ("evilgithub.com", 443),
        ("api.github.com", 22),
        ("dns.google", 53),
    ]
    assert [each for each in listed + others if policy.is_listed(Destination.parse(*each))] == listed


@pytest.mark.parametrize(
    "host",
    [
        "localhost\0.github.com",
        "127.0.0.1 .github.com",
        "evil.example\n.github.com",
        "evil.example%00.github.com",
        "evil.example/.github.com",
        "::ffff:127.0.0.1%.github.com",
        ".github.com",
        "api.github.com\n",
        "2130706433",
        "0x7f.1",
        "",
    ],
)
def test_a_host_that_a_resolver_could_read_differently_is_invalid(host: str) -> None:
    """The C library ends a name at a NUL byte, and an address at a space or a zone."""
    with pytest.raises(ValueError, match=r"invalid host|does not appear to be"):
        Destination.parse(host, 443)


def test_spellings_of_one_host_are_one_destination() -> None:
    assert Destination.parse("PyPI.org.", 443) == Destination("pypi.org", 443)
    assert Destination.parse("::ffff:8.8.8.8", 53) == Destination.parse("8.8.8.8", 53)


@pytest.mark.parametrize(
    ("first_free_bytes", "free_bytes", "io_bytes", "is_stopped"),
    [(5000, 900, 4100, True), (5000, 1100, 3900, False), (5000, 900, 50, False), (950, 900, 4100, False)],
    ids=["hidden files", "room is left", "others filled it", "it only rewrites"],
)
def test_files_that_no_listing_finds_cannot_fill_the_disk(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    first_free_bytes: int,
    free_bytes: int,
    io_bytes: int,
    is_stopped: bool,
) -> None:
    disk = SimpleNamespace(f_frsize=1, f_blocks=10_000, f_bavail=first_free_bytes, f_favail=0)
    monkeypatch.setattr(os, "statvfs", lambda _: disk)
    limit = DiskLimit(str(tmp_path), 100, 100, list)
    disk.f_bavail = free_bytes
    assert limit.is_filling_disk(io_bytes) is is_stopped
