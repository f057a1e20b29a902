"""Find a crontab's host, user, time zone and set, from the options, its path and this machine."""

from __future__ import annotations

import getpass
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from coordinator.common.config.text_files import decode_text
from coordinator.common.model.cron import local_hostname
from coordinator.common.model.errors import ConfigError, InvalidRequest
from coordinator.common.schedule.parser import zone_error
from coordinator.features.cron.importing import names
from coordinator.features.cron.importing.crontab import CRON_PATH, USER_NAME, Origin
from coordinator.features.cron.importing.entries import Entry
from coordinator.features.cron.importing.shell import BUILTINS

if sys.platform != "win32":
    import pwd

LOCAL_TIME = Path("/etc/localtime")
_SYSTEM_PATH = re.compile(r"/etc/crontab$|/cron\.d/[^/]+$")
_SPOOL_PATH = re.compile(r"/var/spool/cron/(?:crontabs/|tabs/)?([^/]+)$")
_HOST_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*")


@dataclass(frozen=True, slots=True)
class OriginOptions:
    """What the command line says about a crontab. None means that the option was not given."""

    host: str | None
    user: str | None
    is_system: bool
    time_zone: str | None
    job_set: str | None


def find_origin(file: Path, text: str, entries: Sequence[Entry], options: OriginOptions) -> Origin:
    """Complete the options. Raises InvalidRequest instead of guessing."""
    # The path of a pipe, such as /dev/fd/63, says as little as "-".
    is_file = str(file) != "-" and file.is_file()
    path = Path(os.path.abspath(file)).as_posix() if is_file else ""
    if options.host is not None and not _HOST_NAME.fullmatch(options.host):
        raise InvalidRequest(f"invalid --host {options.host!r}; give the name that `hostname` prints on that machine")
    host = options.host or local_hostname()
    user = _find_user(path, entries, options)
    is_unnamed_pipe = not path and options.host is None and options.job_set is None
    # The output of `ssh web2 crontab -l` must not replace the jobs of this machine's crontab.
    if is_unnamed_pipe and user is not None and (user != _local_user() or text != _read_own_crontab()):
        raise InvalidRequest(
            "the input is not this account's crontab, so its machine and user are unknown; "
            f"add --host and --user, such as --host {host} --user {user}"
        )
    return Origin(
        host=host,
        user=user,
        time_zone=options.time_zone or _local_time_zone(),
        job_set=options.job_set or _find_set(path, host=host, user=user, is_local=options.host is None),
    )


def _find_user(path: str, entries: Sequence[Entry], options: OriginOptions) -> str | None:
    """Return the crontab's user, or None for a system crontab."""
    if options.is_system or _SYSTEM_PATH.search(path):
        if options.user is not None:
            raise InvalidRequest("--user does not apply to a system crontab, whose entries name their users; remove it")
        return None
    if options.user is not None:
        if not USER_NAME.fullmatch(options.user):
            raise InvalidRequest(f"invalid --user {options.user!r}; give the name of an account")
        return options.user
    if spool := _SPOOL_PATH.search(path):
        return spool[1]
    advice = "add --system if each entry names its user, or else --user NAME"
    if options.host is not None:
        raise InvalidRequest(f"cannot tell whose crontab on {options.host} this is; {advice}")
    if word := _possible_user_field(entries):
        raise InvalidRequest(f"cannot tell whether {word!r} is a user or a command; {advice}")
    return _local_user()


def _possible_user_field(entries: Sequence[Entry]) -> str | None:
    """Return a word that suggests a user field, if every entry could have one."""
    suspects = []
    for entry in entries:
        if not entry.rest:
            continue  # It is skipped in either format.
        word, *command = entry.rest.split()
        if not command or not USER_NAME.fullmatch(word):
            return None
        if _is_account(word) or not _is_command(word, entry):
            suspects.append(word)
    return suspects[0] if suspects else None


def _find_set(path: str, *, host: str, user: str | None, is_local: bool) -> str:
    spool = _SPOOL_PATH.search(path)
    is_installed = path == "/etc/crontab" or os.path.dirname(path) == "/etc/cron.d" or _SPOOL_PATH.match(path)
    if path and is_local and not is_installed:
        # It could be a copy from any machine, so only its path identifies it.
        return names.file_set(host, PurePosixPath(Path(path).resolve().as_posix()))
    if user is not None:
        return names.user_set(host, spool[1] if spool else user)
    if not path:
        raise InvalidRequest("cannot name the set of a system crontab on standard input; add --set NAME")
    file = PurePosixPath(path)
    return names.system_set(host, file.name, is_in_cron_d=file.parent.name == "cron.d")


def _read_own_crontab() -> str | None:
    """Return what `crontab -l` prints, or None if this account has no crontab."""
    try:
        listed = subprocess.run(["crontab", "-l"], capture_output=True, check=True)
        return decode_text(listed.stdout, "crontab -l")
    except OSError, ConfigError, subprocess.CalledProcessError:
        return None


def _local_time_zone() -> str:
    setting = os.environ.get("TZ", "").removeprefix(":") or str(LOCAL_TIME)
    if os.path.isabs(setting):
        setting = os.path.realpath(setting)
    name = re.sub(r"^/.*/zoneinfo[^/]*/(posix/)?", "", setting)
    if zone_error(name):
        raise InvalidRequest(f"cannot name this machine's time zone from {setting!r}; add --time-zone, such as UTC")
    return name


def _local_user() -> str:
    if sys.platform == "win32":
        return getpass.getuser()
    try:
        # crontab(1) also goes by the user id. After `su`, $USER can name another account.
        return pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        raise InvalidRequest(f"user id {os.getuid()} has no account; add --user NAME") from None


def _is_account(name: str) -> bool:
    if sys.platform == "win32":
        return False
    try:
        pwd.getpwnam(name)
    except KeyError:
        return False
    return True


def _is_command(word: str, entry: Entry) -> bool:
    return word in BUILTINS or shutil.which(word, path=entry.variables.get("PATH", CRON_PATH)) is not None
