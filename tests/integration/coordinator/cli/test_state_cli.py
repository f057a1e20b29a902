"""clusterctl state against a fake cluster: value round trips, one-line errors and exit statuses."""

from __future__ import annotations

import asyncio
import io
import json
import sys
from pathlib import Path

import pytest

from coordinator.cli import main as cli_main
from coordinator.cli.state import entries_table, value_text
from coordinator.common.console.table import WIDTH
from coordinator.common.rpc.state.types import Entry, Put
from tests.support.fakes.cluster import cluster, one_shard

CONFIG = """\
[masters.m1]
grpc_address = "{}"
peer_address = "127.0.0.1:1"
http_address = "127.0.0.1:2"
[security]
mode = "plaintext"
"""


class Terminal:
    """Runs clusterctl against one master."""

    def __init__(self, config: Path, capture: pytest.CaptureFixture[bytes]) -> None:
        self._config = config
        self._capture = capture

    async def run(self, *arguments: str) -> tuple[int, bytes]:
        """Run a command and return its exit status and the output of both streams."""
        words = ["--config", str(self._config), "--timeout", "2", "state", *arguments]
        status = await asyncio.to_thread(cli_main.run, words)
        printed = self._capture.readouterr()
        return status, printed.out + printed.err

    async def run_json(self, *arguments: str) -> object:
        status, printed = await self.run(*arguments, "-o", "json")
        assert status == 0, printed
        return json.loads(printed)


@pytest.mark.smoke("users' state")
async def test_put_get_scan_describe_and_delete(
    tmp_path: Path, capsysbinary: pytest.CaptureFixture[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    """put, get, scan, describe and delete work with text and JSON output, for every kind of value."""
    async with cluster(one_shard()) as c:
        config = tmp_path / "cluster.toml"
        config.write_text(CONFIG.format(c.master.address))
        terminal = Terminal(config, capsysbinary)
        assert await terminal.run("put", "ann", "name", "Änn") == (0, b"stored 4 bytes as version 1\n")
        photo = tmp_path / "photo"
        photo.write_bytes(b"\xff\x00\r\n")
        assert await terminal.run("put", "ann", "photo", "--file", str(photo)) == (0, b"stored 4 bytes as version 2\n")
        assert await terminal.run_json("put", "ann", "empty", "") == {"key": "empty", "version": 3}
        assert await terminal.run("get", "ann", "photo", "--raw") == (0, b"\xff\x00\r\n")
        assert await terminal.run_json("get", "ann", "name") == {"key": "name", "version": 1, "value": "Änn"}
        status, printed = await terminal.run("scan", "ann")
        assert (status, printed.decode().splitlines()) == (
            0,
            [
                "KEY    VERSION  BYTES  VALUE",
                "empty        3      0  (empty)",
                "name         1      4  Änn",
                "photo        2      4  (binary) ff 00 0d 0a",
            ],
        )
        found = await terminal.run_json("scan", "ann", "--from", "name", "--limit", "2", "--stale")
        assert found == {
            "user": "ann",
            "entries": [
                {"key": "name", "version": 1, "value": "Änn"},
                {"key": "photo", "version": 2, "value_base64": "/wANCg=="},
            ],
            "age_s": 0.0,
        }
        monkeypatch.setattr("coordinator.cli.state.PAGE_ITEMS_MAX", 2)
        whole = await terminal.run_json("scan", "ann")
        assert isinstance(whole, dict)
        assert [entry["key"] for entry in whole["entries"]] == ["empty", "name", "photo"]
        status, printed = await terminal.run("get", "ann", "name", "--stale")
        assert printed.decode().splitlines()[1:] == ["name        1      4  Änn", "at most 0.0 s old"]
        assert await terminal.run("scan", "bob") == (0, b"no keys\n")
        status, printed = await terminal.run("describe", "ann")
        assert b"keys   3 of 10000\nsize   22 B of 2.0 GiB" in printed
        deleted = await terminal.run("delete", "ann", "photo", "--expected-version", "2")
        assert deleted == (0, b"deleted key 'photo' of ann (version 4)\n")


async def test_delete_by_prefix(tmp_path: Path, capsysbinary: pytest.CaptureFixture[bytes]) -> None:
    """--prefix deletes and counts the matching keys. An empty prefix, a pattern or a slip in quoting deletes none."""
    async with cluster(one_shard()) as c:
        config = tmp_path / "cluster.toml"
        config.write_text(CONFIG.format(c.master.address))
        terminal = Terminal(config, capsysbinary)
        await c.client.write("ann", [Put(key, b"1") for key in ("my", "my notes/1", "my notes/2", "other")])
        for arguments, expected_status, expected in (
            (("--prefix", ""), 1, b"the prefix is empty, and would match every key of user 'ann'"),
            (("--prefix", "my", "notes/"), 2, b"specify exactly one of KEY or --prefix"),
            (("my", "--prefix", ""), 2, b"specify exactly one of KEY or --prefix"),
            ((), 2, b"specify exactly one of KEY or --prefix"),
            (("--prefix", "my", "--expected-version", "1"), 2, b"--expected-version is for one KEY"),
            (("--prefix", "*"), 0, b"deleted 0 keys of ann with prefix '*'"),
            (("--prefix", "%"), 0, b"deleted 0 keys"),
        ):
            status, printed = await terminal.run("delete", "ann", *arguments)
            assert (status, expected in printed) == (expected_status, True), printed
        assert await terminal.run_json("delete", "ann", "--prefix", "my ") == {"prefix": "my ", "deleted": 2}
        assert await terminal.run("delete", "ann", "--prefix", "o") == (0, b"deleted 1 key of ann with prefix 'o'\n")
        assert [entry.key async for entry in c.client.scan("ann")] == ["my"]


async def test_rejected_requests_give_a_one_line_error(
    tmp_path: Path, capsysbinary: pytest.CaptureFixture[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A conflict, a missing key and an invalid user each give one line and exit status 1; wrong usage gives 2."""
    async with cluster(one_shard()) as c:
        config = tmp_path / "cluster.toml"
        config.write_text(CONFIG.format(c.master.address))
        terminal = Terminal(config, capsysbinary)
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"from\xff a pipe\n")))
        assert await terminal.run("put", "ann", "seen", "-") == (0, b"stored 13 bytes as version 1\n")
        assert await terminal.run("get", "ann", "seen", "--raw") == (0, b"from\xff a pipe\n")
        for arguments, expected_status, expected in (
            (("put", "ann", "seen", "x", "--expected-version", "0"), 1, b"key 'seen' has version 1, but the write"),
            (("get", "ann", "name"), 1, b"user ann has no key 'name'; `clusterctl state scan ann` lists"),
            (("get", "", "name"), 1, b"a user must have 1 to 512 bytes of UTF-8, got 0"),
            (("put", "ann", "name"), 2, b"specify exactly one of VALUE, - (standard input) or --file"),
            (("put", "ann", "name", "x", "--file", "y"), 2, b"exactly one of"),
            (("put", "ann", "name", "--file", str(tmp_path / "none")), 2, b"cannot be read: No such file"),
        ):
            status, printed = await terminal.run(*arguments)
            assert status == expected_status, arguments
            assert expected in printed
            assert status == 2 or printed.count(b"\n") == 1
        await c.workers[0].stop()
        status, printed = await terminal.run("get", "ann", "seen")
        assert status == 1
        assert b"cannot connect to worker at" in printed
        assert b", and the shard has no other primary yet" in printed


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (b"plain", "plain"),
        (b"", "(empty)"),
        (b"a\nb\x1b[31m", "a\\nb\\x1b[31m"),
        (b"\xfe" * 20, "(binary) " + " ".join(["fe"] * 16) + " ..."),
        ("é".encode() * 201, "é" * 200 + " ..."),
    ],
)
def test_text_output_escapes_and_truncates_values(value: bytes, text: str) -> None:
    """Control characters in a value are escaped, and long values are truncated."""
    assert value_text(value) == text


def test_a_list_has_a_line_for_each_key() -> None:
    """Long values and control characters in keys neither break the table nor reach the terminal."""
    entries = [Entry("k\n\x1b[31mred", b"x" * 300, 1), Entry("name", "Änn".encode(), 2)]
    lines = entries_table(entries).splitlines()
    assert len(lines) == 3
    assert max(map(len, lines)) <= WIDTH
    assert lines[1].startswith("k\\n\\x1b[31mred")
    assert lines[1].endswith("x ...")
