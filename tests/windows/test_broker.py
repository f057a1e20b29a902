"""Both brokers as real services."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
import win32api
import win32con
import win32security

from coordinator.common.model.errors import Forbidden, InvalidRequest, Unreachable
from coordinator.common.runtime.windows import acl
from coordinator.windows.broker import pipe
from coordinator.windows.broker.client import Broker, BrokerFailed
from tests.windows.support import installed, wait_listening

pytestmark = pytest.mark.windows

KEY = r"HKLM\SOFTWARE\FleetCoordinatorTest"
PYTHON = str(Path(sys.base_prefix, "python.exe"))
system = Broker()


@pytest.fixture(scope="module")
def allowed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("allowed")


@pytest.fixture(scope="module", autouse=True)
def audit(allowed: Path) -> Iterator[Path]:
    (policy := allowed.parent / "policy.toml").write_text(f"""
        read_file = ['{allowed}']
        write_file = ['{allowed}']
        read_registry = ['{KEY}']
        write_registry = ['{KEY}']
        stop_process = ['{PYTHON}']
        [commands.fail]
        program = '{PYTHON}'
        arguments = ['-c', 'import sys; sys.exit(sys.argv[1])']
        parameters = ['[a-z &"]+']
    """)
    with installed("system-broker", "system-broker", "--policy", policy) as directory:
        wait_listening(system)
        yield directory / "audit.jsonl"


def test_requests_are_audited_without_their_content(allowed: Path, audit: Path) -> None:
    """The log has the caller and outcome of allowed, denied and failed requests."""
    system.write_file(allowed / "file", b"hunter2")
    with pytest.raises(Forbidden):
        system.read_file(allowed.parent / "policy.toml")
    with pytest.raises(BrokerFailed):
        system.read_file(allowed / "missing")
    records = list(map(json.loads, audit.read_bytes().splitlines()))[-5:]
    assert [each["outcome"] for each in records] == ["allowed", "done", "denied", "allowed", "failed"]
    assert {(each["account"], each["client_process_id"]) for each in records} == {(acl.current_user(), os.getpid())}
    assert records[0].keys() == {"time", "id", "account", "client_process_id", "operation", "target", "outcome"}


def test_nothing_happens_without_the_audit_log(allowed: Path, audit: Path) -> None:
    """The broker fails closed."""
    audit.unlink()
    audit.mkdir()
    with pytest.raises(Forbidden, match="audit log"):
        system.write_file(allowed / "unaudited", b"")
    audit.rmdir()
    assert not (allowed / "unaudited").exists()


def test_files_round_trip(allowed: Path) -> None:
    """Files of any allowed size round-trip, also for concurrent callers."""
    for data in (os.urandom(1 << 20), b"short", b""):
        system.write_file(allowed / "file", data)
        with ThreadPoolExecutor(4) as pool:
            assert set(pool.map(system.read_file, [allowed / "file"] * 4)) == {data}
    with pytest.raises(InvalidRequest):
        system.write_file(allowed / "file", bytes((1 << 20) + 1))


def test_links_are_refused(allowed: Path, tmp_path: Path) -> None:
    """A link in an allowed directory gives no access to its target."""
    (target := tmp_path / "target").write_bytes(b"intact")
    os.link(target, allowed / "link")
    with pytest.raises(Forbidden, match="link"):
        system.read_file(allowed / "link")
    with pytest.raises(Forbidden, match="link"):
        system.write_file(allowed / "link", b"")
    assert target.read_bytes() == b"intact"


def test_registry_values_keep_their_types() -> None:
    """Values keep their types."""
    for value in ("雪", "7", 7, 0xFFFFFFFF):
        system.write_registry(KEY, "name", value)
        assert system.read_registry(KEY, "name") == value
    win32api.RegDeleteKey(win32con.HKEY_LOCAL_MACHINE, KEY.removeprefix("HKLM\\"))


def test_commands_run_without_a_shell_and_stops_are_restricted() -> None:
    """Commands run without a shell, and only processes of a listed program can be stopped."""
    assert system.run("fail", 'a" & b') == (1, b'a" & b\r\n')
    with subprocess.Popen([PYTHON, "-c", "input()"], stdin=subprocess.PIPE) as process:
        system.stop_process(PYTHON, process.pid)
        assert process.wait() == 137
    with subprocess.Popen(["cmd", "/c", "pause"], stdin=subprocess.PIPE) as other:
        with pytest.raises(Forbidden, match="is not"):
            system.stop_process(PYTHON, other.pid)
        other.kill()


def test_the_pipe_admits_only_the_clients() -> None:
    """Its ACL names no other account, and the clients cannot create instances."""
    with closing(pipe.connect("system")) as connection:
        descriptor = win32security.GetKernelObjectSecurity(connection.handle, win32security.DACL_SECURITY_INFORMATION)
    dacl = descriptor.GetSecurityDescriptorDacl()
    masks = {
        win32security.ConvertSidToStringSid(sid): mask for _, mask, sid in map(dacl.GetAce, range(dacl.GetAceCount()))
    }
    assert masks.keys() - acl.trusted_accounts() == {acl.NETWORK_SERVICE}
    assert masks[acl.NETWORK_SERVICE] == pipe.CLIENT_ACCESS


def test_bad_clients_do_not_block_others() -> None:
    """One client stays silent, one leaves at once, and one sends garbage."""
    pipe.connect("system").close()
    with closing(pipe.connect("system")), closing(pipe.connect("system")) as connection:
        connection.send(b"\xff{")
        assert json.loads(connection.receive())["error"] == "malformed request"


def test_the_hardware_broker_has_its_own_policy(allowed: Path, tmp_path: Path) -> None:
    """Each broker denies what only the other allows."""
    hardware = Broker("hardware")
    with pytest.raises(Unreachable):
        hardware.control_device("geometry")
    (policy := tmp_path / "policy.toml").write_text(
        r"devices.geometry = {path = '\\.\PhysicalDrive0', control_code = 0x70000}"
    )
    with installed("hardware-broker", "hardware-broker", "--policy", policy):
        wait_listening(hardware)
        assert len(hardware.control_device("geometry")) == 24  # sizeof(DISK_GEOMETRY)
        with pytest.raises(Forbidden):
            hardware.read_file(allowed / "file")
        with pytest.raises(Forbidden):
            system.control_device("geometry")
