"""Exceptions that cross module boundaries.

    CoordinatorError
    ├── DefiniteError             nothing was changed; a retry is safe
    │   ├── Refused               the state machine refused the command (carries a RefusalReason)
    │   ├── InvalidRequest        the request is malformed
    │   │   ├── UnknownTask       no application defines the task name
    │   │   ├── InvalidArguments  the arguments do not match the handler
    │   │   ├── IdempotencyKeyReused  the key belongs to a request with other arguments
    │   │   ├── InvalidSchedule   a schedule's name or time is invalid
    │   │   ├── TooManySchedules  the user's schedules are too many or too frequent
    │   │   ├── QuotaTooSmall     the amount exceeds what a quota can ever allow
    │   │   ├── UserErased        the task's user has been erased since it was submitted
    │   │   ├── WaitCycle         tasks wait for each other
    │   │   └── PayloadTooLarge   a task payload exceeds the limit
    │   ├── TaskNotFound          no such task id, or its record has expired
    │   ├── TaskFinished          the task has finished, so it takes no signal
    │   ├── QueueFull             a task queue, a pipeline buffer or a user's room for tasks is full
    │   │   ├── WouldMissDeadline the queue is too long for the task's deadline
    │   │   └── TooManySignals    a task's buffer of signals is full
    │   ├── QuotaExceeded         a quota is used up for now; says when to retry
    │   ├── BackendUnavailable    a broker, a cache tier or the metric history is down
    │   ├── ConfigError           the configuration is invalid
    │   ├── Unauthenticated       the caller has no certificate from this cluster
    │   ├── Forbidden             the caller's role does not permit the call
    │   │   ├── GrantExpired      an attempt's grant is too old; the attempt is lost, and no handler sees this
    │   │   └── UserSuspended     a token acts for a user who is suspended
    │   ├── NotLeader             this master is not the leader; names the leader if known
    │   ├── NoLeader              the cluster has no leader
    │   ├── NotPrimary            this worker is not the shard's primary; names the primary if known
    │   ├── TooFewReplicas        the shard has too few in-sync replicas to accept writes
    │   ├── VersionConflict       a key does not have the expected version
    │   ├── Expired               a read got no answer, or the deadline passed before a change started
    │   ├── Overloaded            a queue is full
    │   │   └── TooBusy           a turn could not start soon enough
    │   └── Unreachable           the connection failed
    │       └── WorkerUnreachable the masters responded, but the worker with the data did not
    ├── IndefiniteError           a change may have been applied; retry only with the same request id
    │   ├── OutcomeUnknown        an attempt's answer was lost, or only a part of the change is done
    │   └── TimedOut              no response before the deadline
    ├── TaskError                 a task finished without a result: TaskFailed, TaskCancelled or TaskExpired
    ├── ErasureIncomplete         a part of the cluster may still hold a user's data; erase the user again
    ├── UpgradeRequired           the data or a master is of another release; the daemon must stop
    ├── MasterRemoved             this master is no longer a member; the daemon must stop
    └── CorruptData               data on disk is corrupt and must not be used

The division into definite and indefinite errors follows Maelstrom. Each error maps to one gRPC status, through
`GRPC_STATUS` or, for `Refused`, its reason. A message is one line that states what failed, the value, and what to do.
"""

from __future__ import annotations

import enum
from typing import ClassVar


class CoordinatorError(Exception):
    """The base class. `GRPC_STATUS` is the name of a grpc.StatusCode."""

    GRPC_STATUS = "INTERNAL"
    DEFINITE = False

    @property
    def grpc_status(self) -> str:
        """Name of the gRPC status for this error."""
        return self.GRPC_STATUS


class DefiniteError(CoordinatorError):
    """Nothing was changed."""

    DEFINITE = True


class RefusalReason(enum.Enum):
    """Why the state machine refused; the value is the number of RefusalCode in command.proto."""

    NOT_FOUND = 1
    ALREADY_EXISTS = 2
    INVALID = 3
    STALE = 4
    PRECONDITION = 5


class Refused(DefiniteError):
    """The state machine refused a command. Every master reaches the same result."""

    STATUS_BY_REASON: ClassVar[dict[RefusalReason, str]] = {
        RefusalReason.NOT_FOUND: "NOT_FOUND",
        RefusalReason.ALREADY_EXISTS: "ALREADY_EXISTS",
        RefusalReason.INVALID: "INVALID_ARGUMENT",
        RefusalReason.STALE: "ABORTED",
        RefusalReason.PRECONDITION: "FAILED_PRECONDITION",
    }

    def __init__(self, reason: RefusalReason, message: str, *, is_busy: bool = False) -> None:
        super().__init__(message)
        self.reason = reason
        self.is_busy = is_busy
        """Whether the request may succeed once other work has ended, such as an earlier launch of the job."""

    @property
    def grpc_status(self) -> str:
        """Name of the gRPC status for this refusal."""
        return self.STATUS_BY_REASON[self.reason]


OTHER_CLUSTER_ADVICE = (
    "if the masters have lost their data, keep this worker's, run `clusterctl restore masters`, and then pass "
    "--accept-cluster; otherwise use its own masters or an empty data directory"
)
"""What to do about a worker whose data has another cluster id than the masters."""
OTHER_VERSION_ADVICE = "check that it is the right daemon and release"
"""What to do about a daemon that does not speak this code's protocol."""


def reused_request_id(request_id: str) -> Refused:
    """Return the refusal of a request that has the id of a different one."""
    return Refused(
        RefusalReason.INVALID,
        f"request_id {request_id!r} was already used for a different request; use a new id for each change",
    )


class InvalidRequest(DefiniteError):
    """A request field is invalid regardless of the cluster's state."""

    GRPC_STATUS = "INVALID_ARGUMENT"


class UnknownTask(InvalidRequest):
    """No application has registered a task or pipeline with this name."""

    GRPC_STATUS = "NOT_FOUND"

    def __init__(self, problem: str, advice: str = "") -> None:
        super().__init__(f"{problem}; {advice}" if advice else problem)
        self.problem = problem
        """The message without its advice, which may name other tasks."""


class InvalidArguments(InvalidRequest):
    """A task's arguments are not JSON or do not match the handler's signature."""


class IdempotencyKeyReused(InvalidRequest):
    """An earlier request has the same idempotency key or message id, and other arguments."""


class PayloadTooLarge(InvalidRequest):
    """A value exceeds its limit, or the user's blobs are full."""


class WaitCycle(InvalidRequest):
    """Tasks wait for each other, so none of them can finish. The message names them."""


class InvalidSchedule(InvalidRequest):
    """A schedule's name, time or time zone is invalid."""


class TooManySchedules(InvalidRequest):
    """The user would have too many schedules, or they would run too often in total."""


class UserErased(InvalidRequest):
    """The user has been erased since the task or import began."""

    @classmethod
    def of(cls, user: str) -> UserErased:
        """Return the error for a user."""
        return cls(f"user {user[:100]!r} was erased after this work began; submit it again if it is still wanted")


class QuotaTooSmall(InvalidRequest):
    """The amount exceeds what a quota can ever allow, so waiting does not help."""


class QuotaExceeded(DefiniteError):
    """A quota is used up for now."""

    GRPC_STATUS = "RESOURCE_EXHAUSTED"

    def __init__(self, message: str, retry_after_s: float = 1.0, *, is_user_limit: bool = False) -> None:
        super().__init__(message)
        self.retry_after_s = retry_after_s
        self.is_user_limit = is_user_limit
        """Whether a submission was refused by its user's own quota, and not by a shared one."""


class TaskNotFound(DefiniteError):
    """The task does not exist, or its record has expired."""

    GRPC_STATUS = "NOT_FOUND"


class TaskFinished(DefiniteError):
    """The task has finished, so it takes no signal."""

    GRPC_STATUS = "FAILED_PRECONDITION"


class QueueFull(DefiniteError):
    """A task queue, a pipeline buffer or a user's room for tasks is full. The client does not retry."""

    GRPC_STATUS = "RESOURCE_EXHAUSTED"

    def __init__(self, message: str, *, is_user_limit: bool = False) -> None:
        super().__init__(message)
        self.is_user_limit = is_user_limit
        """Whether the user's own limit was reached. If so, other users can still submit."""


class WouldMissDeadline(QueueFull):
    """The work ahead of a task would probably keep it from finishing within its `deadline_s`. It was not queued."""


class TooManySignals(QueueFull):
    """A task has as many pending signals as it can hold."""


class BackendUnavailable(DefiniteError):
    """A source's broker, a cache tier or the metric history cannot be used."""

    GRPC_STATUS = "UNAVAILABLE"


class ConfigError(DefiniteError):
    """The configuration is invalid. `problems` has one line per error."""

    GRPC_STATUS = "INVALID_ARGUMENT"

    def __init__(self, problems: list[str]) -> None:
        super().__init__("\n".join(problems))
        self.problems = problems


class Unauthenticated(DefiniteError):
    """The caller did not present a certificate from this cluster."""

    GRPC_STATUS = "UNAUTHENTICATED"


class Forbidden(DefiniteError):
    """The caller's role may not make this call."""

    GRPC_STATUS = "PERMISSION_DENIED"


class GrantExpired(Forbidden):
    """An instance has sent a grant that its task's owner has not renewed in time."""


class UserSuspended(Forbidden):
    """No token may act for the user until an operator resumes them."""


class NotLeader(DefiniteError):
    """This master is not the leader."""

    GRPC_STATUS = "UNAVAILABLE"

    def __init__(self, message: str, leader_id: str = "", leader_address: str = "") -> None:
        super().__init__(message)
        self.leader_id = leader_id
        self.leader_address = leader_address


class NoLeader(DefiniteError):
    """The cluster currently has no leader."""

    GRPC_STATUS = "UNAVAILABLE"


class NotPrimary(DefiniteError):
    """This worker is not serving as the shard's primary."""

    GRPC_STATUS = "UNAVAILABLE"

    def __init__(self, message: str, primary_id: str = "", primary_address: str = "", shard_id: int = 0) -> None:
        super().__init__(message)
        self.primary_id = primary_id
        """Empty if unknown."""
        self.primary_address = primary_address
        self.shard_id = shard_id
        """0 if unknown."""


class TooFewReplicas(DefiniteError):
    """A shard has fewer than `state.min_in_sync` in-sync replicas. Reads still work."""

    GRPC_STATUS = "UNAVAILABLE"


class VersionConflict(DefiniteError):
    """A key does not have the expected version. No part of the write was applied."""

    GRPC_STATUS = "ABORTED"

    def __init__(self, message: str, key: str = "", found_version: int = 0) -> None:
        super().__init__(message)
        self.key = key
        """The first conflicting key."""
        self.found_version = found_version
        """Its current version; 0 if it does not exist."""


class Expired(DefiniteError):
    """A read got no answer, or the deadline passed before a change started. Nothing was changed."""

    GRPC_STATUS = "DEADLINE_EXCEEDED"


class Overloaded(DefiniteError):
    """A queue is full; try again later."""

    GRPC_STATUS = "RESOURCE_EXHAUSTED"

    def __init__(self, message: str, retry_after_s: float = 0.0) -> None:
        super().__init__(message)
        self.retry_after_s = retry_after_s
        """How long to wait before a retry; 0 if the server gives no hint."""


class TooBusy(Overloaded):
    """A turn was refused, because it could not have started soon enough. The message is meant for the end user.

    This call has changed nothing. But if `DEFINITE` is false, an earlier one with its key may have been accepted.
    """

    def __init__(
        self, message: str, retry_after_s: float = 0.0, *, is_user_limit: bool = False, is_definite: bool = True
    ) -> None:
        super().__init__(message, retry_after_s)
        self.is_user_limit = is_user_limit
        """Whether it had to wait because of its user's other turns. If so, other users may still be served."""
        self.DEFINITE = is_definite


class Unreachable(DefiniteError):
    """No connection could be made to any address that was tried."""

    GRPC_STATUS = "UNAVAILABLE"


class WorkerUnreachable(Unreachable):
    """The masters responded, but the only worker with the requested data is unreachable."""


class IndefiniteError(CoordinatorError):
    """A change may or may not have been applied. Reads never end this way (common/rpc/outcomes.py)."""

    GRPC_STATUS = "UNKNOWN"
    is_client_closed = False
    """Whether this process has closed the client while the call was waiting for its answer."""


class OutcomeUnknown(IndefiniteError):
    """The answer to an attempt was lost, as when the leader changes, or only a part of the change is done."""

    GRPC_STATUS = "UNKNOWN"
    is_client_closed = False
    """Whether this process has closed the client while the call was waiting for its answer."""


class TimedOut(IndefiniteError):
    """No response arrived before the deadline."""

    GRPC_STATUS = "DEADLINE_EXCEEDED"


class TaskError(CoordinatorError):
    """A task finished without a result."""

    GRPC_STATUS = "ABORTED"


class TaskFailed(TaskError):
    """The task has run out of attempts, or has failed permanently."""


class TaskCancelled(TaskError):
    """The task was cancelled."""


class TaskExpired(TaskError):
    """The task's deadline or time to live passed."""


class ErasureIncomplete(CoordinatorError):
    """An erasure did not reach the places that the message names. Repeat it."""

    GRPC_STATUS = "UNAVAILABLE"


class UpgradeRequired(CoordinatorError):
    """Another release wrote the data in a format that this one does not support, or runs a master and is too old."""


class MasterRemoved(CoordinatorError):
    """This master was removed from the cluster."""


class CorruptData(CoordinatorError):
    """Data on disk is corrupt. The message gives the file, the position and the remedy."""

    GRPC_STATUS = "DATA_LOSS"

    def __init__(self, problem: str, advice: str = "") -> None:
        super().__init__(f"{problem}; {advice}" if advice else problem)
        self.problem = problem
        """The message without its advice, for a caller who has a better remedy."""
