"""Name the set, the jobs and the alert channels of a crontab."""

from __future__ import annotations

import hashlib
import re
from collections import defaultdict
from collections.abc import Sequence
from pathlib import PurePosixPath

from coordinator.features.cron.importing.shell import program_and_words

_ID_LENGTH_MAX = 63
_SET_LENGTH_MAX = 44
"""Leaves room for the program in a job's id."""
_WORD_LENGTH_MAX = 24
_CREDENTIAL = re.compile("pass|pwd|secret|token|key|auth", re.IGNORECASE)
_SYSTEM_CRONTAB = "crontab"
_CRON_D_PREFIX = "cron-d-"


def user_set(host: str, user: str) -> str:
    """Return the set of a user's crontab."""
    is_reserved = user == _SYSTEM_CRONTAB or user.startswith(_CRON_D_PREFIX)
    return _set_name(host, user, source="user" if is_reserved else "")


def system_set(host: str, file_name: str, *, is_in_cron_d: bool) -> str:
    """Return the set of /etc/crontab, or of a file in /etc/cron.d."""
    if file_name == _SYSTEM_CRONTAB and not is_in_cron_d:
        return _set_name(host, file_name)
    # Without the prefix, /etc/cron.d/backup would prune the jobs of the user "backup".
    return _set_name(host, _CRON_D_PREFIX + file_name)


def file_set(host: str, path: PurePosixPath) -> str:
    """Return the set of a crontab that is known only by its absolute path."""
    return _set_name(host, path.stem, source=str(path))


def _set_name(host: str, name: str, source: str = "") -> str:
    """Return HOST-NAME, with a hash unless both parts can be read back from it and there is no `source` to tell apart.

    The last hyphen separates the parts, so that "db" with "backup-daily" differs from "db-backup" with "daily".
    """
    readable = re.sub(r"[^A-Za-z0-9-]", "_", host) + "-" + re.sub(r"[^A-Za-z0-9]", "_", name)
    is_reversible = re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9.-]*/[A-Za-z0-9-]+", f"{host}/{name}") is not None
    if is_reversible and not source and len(readable) <= _SET_LENGTH_MAX:
        return readable
    return _with_hash(readable.lstrip("-_"), f"{host}/{name}/{source}", _SET_LENGTH_MAX)


def job_ids(job_set: str, scripts: Sequence[str]) -> list[str]:
    """Return a distinct id for each script: SET-PROGRAM, then a word that tells it from the others, then a number."""
    programs = []
    words = []
    for script in scripts:
        program, script_words = program_and_words(script)
        programs.append(_slug(PurePosixPath(program).stem) or "job")
        words.append([slug for slug in map(_word_slug, script_words) if slug])
    words_by_program = defaultdict(list)
    for program, script_words in zip(programs, words, strict=True):
        words_by_program[program].append(script_words)
    names = []
    for program, script_words in zip(programs, words, strict=True):
        word = _distinguishing_word(script_words, words_by_program[program])
        names.append(f"{job_set}-{program}-{word}" if word else f"{job_set}-{program}")
    return [_shorten(name) for name in _number_duplicates(names)]


def channel_name(mail_to: str) -> str:
    """Return the alert channel for a value of MAILTO. The name can also be part of an environment variable."""
    name = re.sub(r"[^a-z0-9]+", "_", mail_to.lower()).strip("_")
    return _shorten(name).replace("-", "_")


def _distinguishing_word(words: list[str], group: list[list[str]]) -> str:
    """Return the first word that the fewest scripts of a group have, or "" if they all have every word."""
    counts = {word: sum(word in other for other in group) for word in words}
    rare_words = [word for word in words if counts[word] < len(group)]
    return min(rare_words, key=counts.__getitem__, default="")


def _number_duplicates(names: list[str]) -> list[str]:
    numbered: list[str] = []
    for name in names:
        candidate = name
        number = 1
        # A numbered name must not take one that a later script has without a number.
        while candidate in numbered or (number > 1 and candidate in names):
            number += 1
            candidate = f"{name}-{number}"
        numbered.append(candidate)
    return numbered


def _word_slug(word: str) -> str:
    """Return the telling part of a word: the value of NAME=VALUE, and the last component of a path.

    Ids reach alert channels, so leave out the usual places of a secret: credentials, URLs and options such as -pVALUE.
    """
    name, _, value = word.rpartition("=")
    if _CREDENTIAL.search(name) or ":" in word or value.startswith("-"):
        return ""
    return _slug(PurePosixPath(value).name)


def _slug(text: str) -> str:
    return re.sub(r"[^A-Za-z0-9_]+", "-", text).strip("-_")[:_WORD_LENGTH_MAX].rstrip("-_")


def _shorten(name: str) -> str:
    return name if len(name) <= _ID_LENGTH_MAX else _with_hash(name, name, _ID_LENGTH_MAX)


def _with_hash(name: str, key: str, length_max: int) -> str:
    suffix = "-" + hashlib.sha256(key.encode(errors="backslashreplace")).hexdigest()[:6]
    return name[: length_max - len(suffix)].rstrip("-_") + suffix
