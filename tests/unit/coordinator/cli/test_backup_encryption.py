"""Backups that are encrypted with age."""

from __future__ import annotations

import io
import os
from contextlib import closing
from pathlib import Path
from typing import Any, BinaryIO

import pyrage
import pytest
from cryptography.hazmat.primitives.asymmetric import ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from coordinator.api.v1.state_pb2 import ExportUsersResponse, Item, UserItems
from coordinator.cli.backup.encryption import encrypting, parse_recipient, temporary_key
from coordinator.cli.backup.file import FullBackupWriter, UserReader, read_backup, write_backup
from coordinator.cli.main import run
from coordinator.common.model import HASH_SPACE
from coordinator.common.model.errors import CorruptData, InvalidRequest
from coordinator.core.machine.backup import encode_backup
from coordinator.core.machine.state import State
from coordinator.core.raft.storage.restore import restore_data_directory
from tests.unit.coordinator.cli.test_backup import HEADER

CHUNK_BYTES = 65_536 + 16
"""The size of an age chunk with its tag."""
VALUE = b"a secret prompt " * 20_000


def age_key(path: Path) -> str:
    """Write an identity file like age-keygen, and return the public key."""
    identity = pyrage.x25519.Identity.generate()
    path.write_text(f"# public key: {identity.to_public()}\n{identity}\n")
    return str(identity.to_public())


def ssh_key(path: Path, key: ed25519.Ed25519PrivateKey | rsa.RSAPrivateKey) -> str:
    """Write an SSH private key, and return the public key."""
    path.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption()))
    return key.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode() + " ann@laptop\n"


def test_each_recipient_can_verify_and_nobody_else(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """age and SSH keys work. A missing, wrong or invalid key gets one error, and an unencrypted file says so."""
    keys = [
        age_key(tmp_path / "age"),
        ssh_key(tmp_path / "ed25519", ed25519.Ed25519PrivateKey.generate()),
        ssh_key(tmp_path / "rsa", rsa.generate_private_key(65_537, 2048)),
    ]
    age_key(tmp_path / "other")
    restore_data_directory(tmp_path / "m1", "local/m1", ["m1"], State(cluster_id="c1"), 7)
    file = str(tmp_path / "backup")
    create = ["backup", "create", file, "--from", str(tmp_path / "m1")]

    def verify(key: str) -> list[str]:
        return ["backup", "verify", file, "--identity", str(tmp_path / key)]

    def error(arguments: list[str]) -> str:
        assert run(arguments) == 1
        (line,) = capsys.readouterr().err.splitlines()
        return line

    assert run(create) == 0
    assert "unencrypted" in capsys.readouterr().out
    assert "not an encrypted backup" in error(verify("age"))
    assert run([*create, *(f"--recipient={key}" for key in keys)]) == 0
    assert [run(verify(key)) for key in ("age", "ed25519", "rsa")] == [0, 0, 0]
    assert "unencrypted" not in capsys.readouterr().out
    assert "is encrypted" in error(["backup", "verify", file])
    assert "cannot be decrypted" in error(verify("other"))
    assert "no usable private key" in error(verify("backup"))
    assert "cannot be read" in error(verify("missing"))
    secret = str(pyrage.x25519.Identity.generate())
    for key in ("", "ssh-ed25519 x", secret):
        assert secret[16:] not in (line := error([*create, "--recipient", key]))
        assert "invalid recipient" in line


def test_no_plaintext_is_stored_and_every_change_is_detected(tmp_path: Path) -> None:
    """The temporary file is encrypted too, and a cut or changed byte in any chunk fails verification."""
    path, key = tmp_path / "backup", tmp_path / "key"
    page = UserItems(user="ann", items=[Item(key="k", value=VALUE)])

    def write(file: BinaryIO) -> None:
        writer = FullBackupWriter(file, encode_backup(HEADER, State(cluster_id="c1")))
        writer.add_section([ExportUsersResponse(users=[page], through_hash=HASH_SPACE - 1)])
        assert not any(b"secret" in each.read_bytes() for each in tmp_path.iterdir())

    write_backup(path, write, [parse_recipient(age_key(key))])
    with closing(UserReader(read_backup(path, identity_path=key))) as reader:
        assert list(reader.batches(0, HASH_SPACE)) == list(reader.batches(0, HASH_SPACE)) == [[page]]
    data = path.read_bytes()
    payload = data.index(b"\n", data.index(b"\n--- ") + 1) + 1 + 16
    variants = [data + b"x"]
    for at in (0, 20, 40, 100, payload - 20, payload - 1, *range(payload, len(data), CHUNK_BYTES), len(data) - 1):
        variants += [data[:at], data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]]
    for variant in variants:
        path.write_bytes(variant)
        with pytest.raises((CorruptData, InvalidRequest), match=path.name):
            read_backup(path, identity_path=key)


def test_a_full_disk_is_reported() -> None:
    """The writer gets the error instead of blocking on the pipe."""

    class FullDisk(io.BytesIO):
        def write(self, data: Any) -> int:
            raise OSError("No space left")

    with pytest.raises(OSError, match="No space left"), encrypting(FullDisk(), [temporary_key()[0]]) as stream:
        stream.write(os.urandom(1 << 20))
