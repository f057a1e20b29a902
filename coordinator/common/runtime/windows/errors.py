"""Translate pywin32's exceptions."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pywintypes


@contextmanager
def os_errors(subject: object = None, *, ignore: tuple[int, ...] = ()) -> Iterator[None]:
    """Raise a Windows error as the matching subclass of OSError, unless its code is in `ignore`."""
    try:
        yield
    except pywintypes.error as error:
        if error.winerror not in ignore:
            raise OSError(0, error.strerror.rstrip("."), str(subject or error.funcname), error.winerror) from None
