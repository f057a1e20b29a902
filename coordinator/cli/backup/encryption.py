"""Encrypt and decrypt streams in the age format (https://age-encryption.org/v1).

pyrage processes a whole stream in one call. That call runs in a thread, and the plaintext passes through a pipe, so it
is never on disk or in memory as a whole.
"""

from __future__ import annotations

import io
import os
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO, TypeAlias

import pyrage

from coordinator.common.config.text_files import read_text
from coordinator.common.model.errors import ConfigError, CorruptData, InvalidRequest

Recipient: TypeAlias = pyrage.x25519.Recipient | pyrage.ssh.Recipient
Identity: TypeAlias = pyrage.x25519.Identity | pyrage.ssh.Identity

_PREFIXES = (b"age-encryption.org/", b"-----BEGIN AGE ENCRYPTED FILE-----")


def parse_recipient(text: str) -> Recipient:
    """Parse an age or SSH public key. Raises InvalidRequest."""
    text = text.strip()
    try:
        return (pyrage.ssh if text.startswith("ssh-") else pyrage.x25519).Recipient.from_str(text)
    except pyrage.RecipientError:
        shown = text if len(text) <= 15 else f"{text[:15]}..."  # It may be a private key, given by mistake.
        raise InvalidRequest(
            f'invalid recipient {shown!r}; use a public key: "age1...", "ssh-ed25519 ..." or "ssh-rsa ..."'
        ) from None


def read_identities(path: Path) -> list[Identity]:
    """Read the private keys in an age identity file or an SSH key file. Raises InvalidRequest."""
    try:
        text = read_text(path)
    except ConfigError as error:
        raise InvalidRequest(f"no usable private key: {error}") from None
    with suppress(pyrage.IdentityError):
        if text.startswith("-----BEGIN"):
            return [pyrage.ssh.Identity.from_buffer(text.encode())]
        if keys := [line for line in map(str.strip, text.splitlines()) if line and not line.startswith("#")]:
            return [pyrage.x25519.Identity.from_str(key) for key in keys]
    raise InvalidRequest(
        f"{path} has no usable private key; use a file from age-keygen, or an Ed25519 or RSA SSH key "
        "without a passphrase"
    )


def temporary_key() -> tuple[Recipient, Identity]:
    """Generate a key pair in memory."""
    identity = pyrage.x25519.Identity.generate()
    return identity.to_public(), identity


def is_encrypted(file: io.BufferedReader) -> bool:
    """Whether a file starts with an age header. Does not consume it."""
    return file.peek().startswith(_PREFIXES)


@contextmanager
def encrypting(file: BinaryIO, recipients: Sequence[Recipient]) -> Iterator[BinaryIO]:
    """Yield a stream whose content is encrypted into `file` by the end of the block. Raises OSError."""
    read_end, write_end = os.pipe()

    def encrypt() -> None:
        with open(read_end, "rb") as source:
            try:
                pyrage.encrypt_io(source, file, list(recipients))
            except pyrage.EncryptError as error:
                raise OSError(str(error)) from None

    with ThreadPoolExecutor(1) as thread:
        done = thread.submit(encrypt)
        try:
            with open(write_end, "wb") as plaintext:
                yield plaintext
        except OSError:
            done.result()  # A full disk ends the thread, which the writer sees only as a broken pipe.
            raise
        done.result()


@contextmanager
def decrypting(file: BinaryIO, identities: Sequence[Identity], name: str) -> Iterator[BinaryIO]:
    """Yield the plaintext of `file`. Only a stream that is read to its end is known to be complete.

    Reading raises InvalidRequest if no identity fits, and CorruptData if the file was truncated or changed.
    """
    read_end, write_end = os.pipe()

    def decrypt() -> None:
        with open(write_end, "wb") as plaintext:
            try:
                pyrage.decrypt_io(file, plaintext, list(identities))
            except (pyrage.DecryptError, OSError) as error:
                if "no matching keys" in str(error).lower():
                    raise InvalidRequest(
                        f"{name} cannot be decrypted with this --identity; use the private key of one of its recipients"
                    ) from None
                raise CorruptData(f"{name}: the encrypted file is truncated or corrupt; use another backup") from None

    with ThreadPoolExecutor(1) as thread, io.BufferedReader(_Output(read_end, thread.submit(decrypt))) as plaintext:
        yield plaintext


class _Output(io.RawIOBase):
    """The read end of a pipe. At its end, it raises the exception of the thread that wrote to it."""

    def __init__(self, descriptor: int, writer: Future[None]) -> None:
        self._pipe = io.FileIO(descriptor)
        self._writer = writer

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if not (count := self._pipe.readinto(buffer)):
            self._writer.result()
        return count or 0

    def close(self) -> None:
        self._pipe.close()
        super().close()
