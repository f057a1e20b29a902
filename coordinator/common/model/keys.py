"""Validate and hash the keys that map users to shards.

A key is a user id of 1 to 512 bytes of UTF-8. Its hash is the unsigned XXH3-64 of those bytes, and must be stable
across processes, hosts and releases.
"""

from __future__ import annotations

import re

from xxhash import xxh3_64_intdigest

from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.invisible import IGNORABLE

KEY_BYTES_MAX = 512
SYSTEM_PREFIX = "\U0010ffff" * 4
"""Starts every reserved name. U+10FFFF is a noncharacter, and reserved names sort after all others.

In place of a user, it forms a system key, whose rows the State API cannot reach. Within a user's state, it forms a
hidden key, which only requests with `include_hidden` can reach. Both are replicated, moved and backed up as usual.
"""
CACHE_PREFIX = f"{SYSTEM_PREFIX}cache/"
"""The system keys that hold cache versions. As an exception, reads and writes with `include_hidden` can reach them."""
JOURNAL_PREFIX = f"{SYSTEM_PREFIX}journal/"
"""The hidden keys of tasks and schedules, which do not count towards a user's size. It also starts the system keys
that hold the tasks without a user, which `include_hidden` can reach like those of the cache."""
LOG_PREFIX = f"{SYSTEM_PREFIX}log/"
"""The hidden keys that store a user's logs. They sort after the journals, and are counted separately."""
SUSPENDED_KEY = f"{JOURNAL_PREFIX}suspended"
"""The hidden key that exists while a user is suspended."""
SECRET_PREFIX = f"{JOURNAL_PREFIX}secret/"
TIMER_PREFIX = f"{JOURNAL_PREFIX}due/"
SCHEDULE_PREFIX = f"{JOURNAL_PREFIX}timer/schedule/definition/"
SCHEDULE_STATUS_PREFIX = f"{JOURNAL_PREFIX}timer/schedule/status/"
SCHEDULES_MAX = 100
"""The number of keys with SCHEDULE_PREFIX that a user can have."""
BLOB_PREFIX = f"{SYSTEM_PREFIX}stored/"
"""The hidden keys that store blobs. They sort after the logs, and have a limit of their own."""
THREAD_PREFIX = f"{SYSTEM_PREFIX}thread/"
"""The hidden keys that store threads. They sort after the blobs, and have a limit of their own."""
THREAD_TOTALS_KEY = f"{THREAD_PREFIX}totals"
"""The hidden key with the size of all of a user's threads: a ThreadTotals."""
GENERATION_KEY = f"{SYSTEM_PREFIX}user/generation"
"""The hidden key that an erased user keeps: a UserGeneration. It sorts after the threads."""
IMPORT_KEY = f"{SYSTEM_PREFIX}user/import"
"""A hidden key that exists while an import is unfinished."""
PURGE_KEY = f"{SYSTEM_PREFIX}user/purge"
"""A write of this hidden key makes each replica rewrite its shard's file without the deleted rows, like an erasure."""
HASH_SPACE = 1 << 64
"""Number of key hashes; the `hi` of the last shard."""
STRANGERS_USER = "channels.strangers"
"""The system user that greets strangers, and pays for the phone calls of numbers that are not linked."""
CHANNEL_LINK_PREFIX = "channels/links/"
CHANNEL_DETAILS_PREFIX = "channels/details/"
LINK_PREFIXES = (CHANNEL_LINK_PREFIX, CHANNEL_DETAILS_PREFIX)
"""A user's addresses in the channels. These are ordinary values, so an export has them."""
ACCESS_PREFIXES = (*LINK_PREFIXES, SECRET_PREFIX, SUSPENDED_KEY)
"""The rows that decide who may act as a user, and what the user's agent may reach. Connections are among the secrets.

Going back to yesterday's data must not let in whoever was locked out today, so an import leaves these rows as they are.
"""
SYSTEM_USER_PREFIX = "channels."
"""Starts every `SYSTEM_USER`. Other users may start with it too."""
SYSTEM_USER = re.compile(r"channels\.(strangers|directory\.[0-9]+|[a-z][a-z0-9-]*\.(poll|sender\.[0-9a-f]+))")
"""Fully matches the users as which the channels work for many people: their directory, and the checks of new mail.

No token may act as one. They have no user quotas, and their tasks keep no arguments or steps after they have succeeded.
"""
_MISLEADING = re.compile(r"\A\s|\s\Z|[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]")
"""White space at either end, control characters, line separators, and what changes the direction of text."""
# The next two are compiled when they are first needed, so that no command starts more slowly.
_INVISIBLE = f"[{IGNORABLE}]"
_SPELLING = r"""(?x)
      (?<=[\u0590-\u10ff\u1700-\u1cff\ua800-\uabff\U00010a00-\U00011fff\U0001e900-\U0001e95f])
        [\u034f\u200c\u200d]  # The joiners of Hebrew, Arabic, Indic and similar scripts.
    | (?<=[\u0e00-\u109f\u1780-\u17ff]) \u200b  # The space between words in Thai, Lao, Tibetan, Burmese and Khmer.
    | (?<=[\u1820-\u18aa]) [\u180b-\u180f]{1,2}  # The forms of Mongolian letters.
    | (?<=[\u1000-\u109f\u3400-\u9fff\uf900-\ufaff\U00020000-\U0003ffff])
        [\ufe00-\ufe02\U000e0100-\U000e01ef]  # The variant of a character, as in Japanese family names.
    | (?<=[\u2100-\u2bff\U0001f000-\U0001faff]) \ufe0f?\u200d?  # Emoji.
"""
"""The invisible characters that are part of a name's spelling, after a letter of a script that needs them."""


def check_key(key: str, what: str = "key") -> bytes:
    """Return the key as UTF-8.

    Raises:
        InvalidRequest: The key is empty, too long, or has lone surrogates. The message refers to it as `what`.
    """
    try:
        encoded = key.encode("utf-8")
    except AttributeError:
        raise InvalidRequest(f"a {what} must be a string, got {type(key).__name__}") from None
    except UnicodeEncodeError:
        raise InvalidRequest(f"{what} {key!r} is not valid Unicode; use text that encodes as UTF-8") from None
    if not 1 <= len(encoded) <= KEY_BYTES_MAX:
        raise InvalidRequest(f"a {what} must have 1 to {KEY_BYTES_MAX} bytes of UTF-8, got {len(encoded)}")
    return encoded


def check_user_id(user: str) -> None:
    """Raise InvalidRequest unless a token, a task or a write may have this user.

    People compare ids by eye, in lists and in "This address is now linked to ann", so "ann " must not pass for "ann".
    """
    if not isinstance(user, str) or not user.isascii() or not 1 <= len(user) <= KEY_BYTES_MAX:
        check_key(user, "user")  # The usual id is valid without this call, which every turn would pay for.
    if user.startswith(SYSTEM_PREFIX):
        raise InvalidRequest(f"user {user[:40]!r} starts with a reserved prefix; use another name")
    if _MISLEADING.search(user):
        raise InvalidRequest(f"user {user[:100]!r} has white space at an end or a control character; remove it")
    if user.isascii():
        return
    invisible = re.search(_INVISIBLE, re.sub(_SPELLING, "", user))
    if invisible:
        raise InvalidRequest(f"user {user[:100]!r} has the invisible character U+{ord(invisible[0]):04X}; remove it")


def is_reserved(user: str) -> bool:
    """Return whether an id is a system key or a `SYSTEM_USER`. No caller can be one, so no count of users has them."""
    return user.startswith(SYSTEM_PREFIX) or SYSTEM_USER.fullmatch(user) is not None


def reserved_user(user: str) -> InvalidRequest:
    """Return the error for a caller who names a `SYSTEM_USER`."""
    return InvalidRequest(f"user {user[:100]!r} is reserved for the cluster's own tasks; use another name")


def key_hash(key: str) -> int:
    """Return the key's XXH3-64 hash, in [0, 2^64). Raises InvalidRequest for an invalid key."""
    return xxh3_64_intdigest(check_key(key))
