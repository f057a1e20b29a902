"""clusterctl secrets: set, list and delete the secrets of a user, and rotate their key."""

from __future__ import annotations

import sys
from dataclasses import asdict
from typing import Any

import click

from coordinator.apps.secrets.client import SecretsClient
from coordinator.apps.secrets.model import VALUE_BYTES_MAX, check_name, check_value
from coordinator.common.config.decoding import UndecodableText, decode_secret
from coordinator.common.config.text_files import STANDARD_INPUT
from coordinator.common.console.formatting import age
from coordinator.common.console.session import Group, Session, now_unix_ms, pass_session
from coordinator.common.console.table import Column, table
from coordinator.common.model.errors import InvalidRequest, RefusalReason, Refused


@click.group(cls=Group)
def secrets() -> None:
    """Store a user's passwords and tokens for that user's tasks. No command shows a value."""


@secrets.command("set", context_settings={"allow_extra_args": True, "ignore_unknown_options": True})
@click.argument("user")
@click.argument("name")
@pass_session
def set_secret(session: Session, user: str, name: str) -> None:
    """Create or replace a secret. Its value comes from a hidden prompt, or from standard input without a final newline.

    \b
    Example:
      clusterctl secrets set ann mail_password < password.txt
    """
    if click.get_current_context().args or "=" in name:  # The usual errors would repeat the value.
        raise click.UsageError("pass only USER and NAME; give the value at the prompt or on standard input")
    check_name(name)
    if sys.stdin.isatty():
        value = click.prompt(f"Value of {name}", hide_input=True, err=True)
    else:
        value = _read_piped_value()
    session.client(SecretsClient).set(name, value, user=user)
    session.show({"set": name}, lambda: f"set secret {name} of user {user}")


def _read_piped_value() -> str:
    """Return the standard input without its final line end. Line ends inside a secret stay as they are."""
    # UTF-16 takes at most twice the bytes of UTF-8, and its mark and line end take six.
    input_bytes_max = 2 * VALUE_BYTES_MAX + 6
    data = sys.stdin.buffer.read(input_bytes_max + 1)
    if len(data) > input_bytes_max:
        check_value(data)  # It reports the size, where decoding could stop at a character that was cut.
    try:
        value = decode_secret(data, STANDARD_INPUT).removesuffix("\n").removesuffix("\r")
    except UndecodableText as error:
        raise InvalidRequest(str(error)) from None
    check_value(value.encode())
    return value


@secrets.command("list")
@click.argument("user")
@pass_session
def list_secrets(session: Session, user: str) -> None:
    """List the names of a user's secrets, and when each was set.

    \b
    Example:
      clusterctl secrets list ann
    """
    found = session.client(SecretsClient).list(user=user)
    rows = [[each.name, age(each.updated_unix_ms, now_unix_ms())] for each in found]
    plain: Any = {"secrets": list(map(asdict, found))}
    session.show(plain, lambda: table([Column("NAME"), Column("UPDATED")], rows) if rows else "no secrets")


@secrets.command()
@click.argument("user")
@click.argument("name")
@pass_session
def delete(session: Session, user: str, name: str) -> None:
    """Delete a secret.

    \b
    Example:
      clusterctl secrets delete ann mail_password
    """
    client = session.client(SecretsClient)
    if all(each.name != name for each in client.list(user=user)):  # A mistyped name must not look deleted.
        raise Refused(RefusalReason.NOT_FOUND, f"user {user!r} has no secret {name!r}; see `clusterctl secrets list`")
    client.delete(name, user=user)
    session.show({"deleted": name}, lambda: f"deleted secret {name} of user {user}")


@secrets.command("rotate-key")
@pass_session
def rotate_key(session: Session) -> None:
    """Encrypt all users' secrets with a new key. Tasks can read them throughout.

    \b
    Example:
      clusterctl secrets rotate-key
    """
    rotation = session.client(SecretsClient).rotate_key()
    lines = [f"secrets encrypted with the new key: {rotation.reencrypted}; take a backup, as older ones lack that key"]
    if rotation.unreadable:
        lines.append(f"secrets that cannot be decrypted: {rotation.unreadable}; the workers' logs name them")
    session.show(asdict(rotation), lambda: "\n".join(lines))
