"""Decide whether a failed call is reported as definite or indefinite.

The rule: an error is indefinite exactly when a call that changes something may have taken effect.

1. A read never has an unknown outcome, whatever happened to its attempts.
2. Once an attempt of a change may have been applied, the call cannot fail definitely. A later refusal only covers its
   own attempt, and may even be caused by the earlier one, as when a removal finds nothing to remove.

errors.py classifies single attempts. Whatever makes a call passes its last error through `CallOutcome`.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from coordinator.common.model.errors import (
    CoordinatorError,
    DefiniteError,
    Expired,
    IndefiniteError,
    OutcomeUnknown,
)
from coordinator.common.model.methods import is_read_request
from coordinator.common.rpc.errors import translate_rpc_errors
from coordinator.common.rpc.retry import may_retry


class CallOutcome:
    """Tracks whether any attempt to send the protobuf message `request` may have taken effect."""

    def __init__(self, request: Any) -> None:
        self.is_read = is_read_request(request.DESCRIPTOR)
        self._doubt: CoordinatorError | None = None
        """The error of the latest attempt that may have been applied."""

    @property
    def is_in_doubt(self) -> bool:
        """Whether the call is a change that may have been applied."""
        return self._doubt is not None

    def record(self, error: CoordinatorError) -> None:
        """Record the error of one attempt."""
        if not self.is_read and not error.DEFINITE:
            self._doubt = error

    def final(self, error: CoordinatorError) -> CoordinatorError:
        """Return what to report for a call that gives up with `error`."""
        if self.is_read:
            return _as_definite(error)
        if error.DEFINITE and self._doubt is not None:
            return OutcomeUnknown(f"{self._doubt}; the retry also failed: {error}")
        if type(error) is CoordinatorError:  # The server hit a bug, before or after it made the change.
            return IndefiniteError(str(error))
        return error


def _as_definite(error: CoordinatorError) -> CoordinatorError:
    if not isinstance(error, IndefiniteError):
        return error
    # Callers retry Expired.
    return Expired(str(error)) if may_retry(error) else DefiniteError(str(error))


@contextmanager
def single_attempt(address: str, request: Any) -> Iterator[None]:
    """Convert the errors of a call or stream that sends `request` to `address` once, without retries."""
    try:
        with translate_rpc_errors(address):
            yield
    except CoordinatorError as error:
        final = CallOutcome(request).final(error)
        if final is error:
            raise
        raise final from None


@contextmanager
def after_change(done: str) -> Iterator[None]:
    """Run the later steps of a call whose first step, described by `done`, has taken effect. None fails definitely."""
    try:
        yield
    except DefiniteError as error:
        raise OutcomeUnknown(f"{done}; then: {error}") from None
