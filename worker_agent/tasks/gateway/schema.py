"""The gateway's query parameters and response bodies. They drive both parsing and the OpenAPI document."""

import json
import secrets
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Annotated, Any, Literal, Self

from pydantic import AwareDatetime, BaseModel, BeforeValidator, ConfigDict, Field

from coordinator.api.v1 import task_pb2
from coordinator.apps.schedules.model import Schedule
from coordinator.apps.threads.model import ATTACHMENTS_MAX, View
from coordinator.apps.threads.search import MATCHES_DEFAULT, MATCHES_MAX
from coordinator.features.auth.tokens.user_tokens import DEFAULT_USER_TTL_S, USER_TTL_S_MAX
from coordinator.features.blobs.reference import Reference, parse_reference
from coordinator.fleet.tasks import model
from coordinator.fleet.tasks.history import LogLine, Step, Unloaded, decode_value

WAIT_S_MAX = 45
"""The longest `wait_s` that a request may ask for.

With up to 10 s for the submission, a response arrives within the 60 s that proxies allow.
"""

POSITION = r"([0-9]{1,9})\.([0-9]{1,9})"
"""STAGE.INDEX: the start of an event id, or the end of a page."""

PLACEHOLDER = secrets.token_hex(16)
"""Surrounds the reference of a large value in an encoded body. No caller ever sees it, so no value can contain it."""

State = Literal["waiting", "running", "taken", "forwarded", "succeeded", "failed", "cancelled", "expired"]


def _refuse_number(text: str) -> str:
    """Reject a timestamp without a time of day. Pydantic would take `2026` for seconds since 1970."""
    if ":" not in text:
        raise ValueError("write a date and a time, such as 2026-11-23T09:00:00Z")
    return text


Time = Annotated[AwareDatetime, BeforeValidator(_refuse_number)]


class Query(BaseModel):
    """Query parameters. Unknown ones are errors, so that a misspelled option is not ignored."""

    model_config = ConfigDict(extra="forbid", allow_inf_nan=False)


class WaitQuery(Query):
    """Parameters of the calls that can wait."""

    wait_s: float = Field(0, ge=0, le=WAIT_S_MAX, description="Wait up to this long for the task to finish.")


class SubmitQuery(WaitQuery):
    """The options of a submission."""

    user: str = Field("", description="The user whose state the handler sees. A user's token implies it.")
    priority: str = Field("", description="Overrides the task's class: P0 to P6.")
    delay_s: float = Field(0, ge=0, description="Do not start before this much time has passed.")
    deadline_s: float = Field(
        0,
        ge=0,
        description="Expire unless finished this long after submission. Status 429 if the queue is too long for that.",
    )
    timeout_s: float = Field(0, ge=0, description="Overrides how long it may run without finishing a step.")
    attempts_max: int = Field(0, ge=0, le=1_000, description="Overrides the runs allowed without progress.")
    on_busy: Literal["queue", "interrupt"] | None = Field(
        None, description="Overrides what a serial task does if the user's previous one is running."
    )


class MintQuery(Query):
    """The limits of a user token. Its tasks and class default to those of the service token."""

    user: str = Field(description="The user whose tasks it may submit and see.")
    tasks: str | None = Field(None, description="Names of tasks and pipelines, separated by commas.")
    priority_max: str = Field("", description="Its most urgent class: P0 to P6.")
    allow_schedules: bool = Field(False, description="Let it create schedules and delayed tasks, which outlast it.")
    ttl_s: float = Field(DEFAULT_USER_TTL_S, ge=1, le=USER_TTL_S_MAX, description="Its lifetime.")


class PageQuery(Query):
    """The position in a task's steps or log."""

    after: str = Field("0.0", pattern=f"^{POSITION}$", description="The `next` of the previous page.")


class ListQuery(Query):
    """The filters of a listing."""

    name: str = ""
    user: str = ""
    pool: str = ""
    state: State | None = None
    since: Time | None = Field(None, description="Only tasks submitted from then on: 2026-11-23T09:00:00Z.")
    until: Time | None = Field(None, description="Only tasks submitted up to this time.")
    limit: int = Field(model.LIST_TASKS_DEFAULT, ge=1, le=1_000)


class QuestionQuery(Query):
    """The filters of a list of open questions."""

    staff_only: bool = Field(False, description="Leave out those that a task's user may answer.")
    name: str = Field("", description="Only those of this task.")
    user: str = ""
    limit: int = Field(model.LIST_TASKS_DEFAULT, ge=1, le=model.QUESTIONS_LISTED_MAX)


class AnswerQuery(Query):
    """The options of an answer."""

    signal: str = Field("", description="The choice, if the question has several `signals`.")


class UserQuery(Query):
    """The user of a call about schedules or threads."""

    user: str = Field("", description="The user that they belong to. A user's token implies it.")


class ScheduleQuery(UserQuery):
    """The options of a schedule. Give exactly one of `cron`, `every_s` and `at`."""

    task: str = Field(min_length=1, description="The task or pipeline to run. The body holds its arguments.")
    cron: str | None = Field(None, description="Run at these calendar times.")
    every_s: float | None = Field(None, description="Run at this interval.")
    at: datetime | None = Field(None, description="Run once, at this time.")
    timezone: str = Field("", description="The IANA zone of `cron` (default: UTC), or of an `at` without an offset.")
    priority: str = Field("", description="Overrides the task's class: P0 to P6.")
    paused: bool = Field(False, description="Start no runs until it is resumed.")


@dataclass(frozen=True)
class ScheduleList:
    """All schedules of the user that are within the token's scope."""

    schedules: list[Schedule]


@dataclass(frozen=True)
class ScheduleCount:
    """The number of schedules that matched."""

    count: int


class ThreadListQuery(UserQuery):
    """The position in a user's threads."""

    start: str = Field("", description="The `next` of the previous page.")
    limit: int = Field(100, ge=1, le=200)


class ThreadQuery(UserQuery):
    """A page of a thread: by default, its last events."""

    after: int | None = Field(None, ge=0, description="The first events after this position instead.")
    before: int = Field(0, ge=0, description="Only events before this position.")
    limit: int = Field(100, ge=1, le=1_000)
    view: View = Field("all", description="`visible` leaves out what is superseded, and `history` what is summarized.")


class SearchQuery(UserQuery):
    """A page of a search."""

    q: str = Field(description="Words that a message must all contain, in any order and case.")
    start: str = Field("", description="The `next` of the previous page.")
    limit: int = Field(MATCHES_DEFAULT, ge=1, le=MATCHES_MAX)


class FollowQuery(UserQuery):
    """Where to start following a thread. The header Last-Event-ID overrides it."""

    after: int = Field(0, ge=0, description="The position of the last event that the caller has.")


class StopQuery(UserQuery):
    """The turns to stop."""

    turn: str = Field("", description="Only this turn. By default, all that have not ended.")


class PostedFile(BaseModel):
    """An attachment. Give `data` or `url`."""

    model_config = ConfigDict(extra="forbid")

    data: str = Field("", description="Its content in base64.")
    url: str = Field("", description="A data URL, or an HTTP address that the model's provider fetches.")
    media_type: str = Field("", description="Such as image/png. A data URL has its own.")
    filename: str = ""


_SEEN = "The last position that the caller has shown. If a message was posted after it, the status is 409."


class PostedMessage(BaseModel):
    """A user's message."""

    model_config = ConfigDict(extra="forbid")

    task: str = Field(min_length=1, description="The task that answers it.")
    text: str = ""
    attachments: list[PostedFile] = Field([], max_length=ATTACHMENTS_MAX)
    id: str = Field("", description="Names the message, so that posting it again returns the same turn.")
    arguments: dict[str, Any] = Field({}, description="The handler's other arguments.")
    on_busy: Literal["queue", "interrupt"] | None = Field(None, description="What to do if a turn is running.")
    replaces: int = Field(0, ge=0, description="The position of the user's message that this one is an edit of.")
    seen: int | None = Field(None, ge=0, description=_SEEN)


class Rewind(BaseModel):
    """Supersedes a message of the user, and all that follows."""

    model_config = ConfigDict(extra="forbid")

    position: int = Field(ge=1, description="The position of the message.")
    seen: int | None = Field(None, ge=0, description=_SEEN)


class Regeneration(Rewind):
    """Rewinds to a message, and answers it again. Repeating the request returns the same turn."""

    task: str = Field(min_length=1, description="The task that answers it.")
    arguments: dict[str, Any] = Field({}, description="The handler's other arguments, if not as in the earlier turn.")


class ThreadTitle(BaseModel):
    """A thread's new title."""

    model_config = ConfigDict(extra="forbid")

    title: str


@dataclass(frozen=True)
class Posted:
    """The message and its turn are durable. `turn` is a task's id, and `position` is that of the message."""

    turn: str
    position: int
    is_duplicate: bool


class BlobQuery(Query):
    """The owner of a blob."""

    user: str = Field("", description="The user whose blob it is. A user's token implies it.")


class BlobListQuery(BlobQuery):
    """The filter and position of a listing."""

    prefix: str = Field("", description="Only names that begin with this.")
    start: str = Field("", description="The `next` of the previous page.")


@dataclass(frozen=True)
class Blob:
    """A named blob, which handlers see in `ctx.blobs`."""

    name: str
    size_bytes: int


@dataclass(frozen=True)
class Secret:
    """A secret, without its value."""

    name: str
    updated_unix_ms: int


@dataclass(frozen=True)
class SecretList:
    """A user's secrets, ordered by name."""

    secrets: list[Secret]


@dataclass(frozen=True)
class BlobPage:
    """Blobs in the order of their names. Unless `next` is empty, pass it as `start` to continue."""

    blobs: list[Blob]
    next: str


@dataclass(frozen=True)
class Accepted:
    """The task is durable. Its result is at the URL in the Location header."""

    id: str
    is_duplicate: bool


@dataclass(frozen=True)
class SignalAccepted:
    """The signal is durable. The task takes it when it waits for this name."""

    id: str
    name: str


@dataclass(frozen=True)
class AnswerAccepted:
    """The answer is durable."""

    id: str


@dataclass(frozen=True)
class Question:
    """An open question. `answer_schema` is the JSON Schema of its answer, or null for any."""

    id: str
    prompt: str
    task_id: str
    task_name: str
    user: str
    is_for_staff: bool
    signals: list[str]
    answer_schema: Any
    asked_unix_ms: int

    @classmethod
    def from_proto(cls, question: task_pb2.OpenQuestion) -> Self:
        """Convert an open question."""
        return cls(
            id=question.id,
            prompt=question.prompt,
            task_id=question.task_id,
            task_name=question.task_name,
            user=question.user,
            is_for_staff=question.is_for_staff,
            signals=list(question.signals),
            answer_schema=decode_value(question.expects.schema or "null"),
            asked_unix_ms=question.asked_unix_ms,
        )


@dataclass(frozen=True)
class QuestionList:
    """The newest open questions that the token may answer."""

    questions: list[Question]
    is_truncated: bool


@dataclass(frozen=True)
class UserToken:
    """A bearer token for one user."""

    token: str


@dataclass(frozen=True)
class Attempt:
    """One run of a task."""

    number: int
    instance_id: str
    outcome: str
    error: str
    app_version: str

    @classmethod
    def from_proto(cls, attempt: task_pb2.AttemptInfo) -> Self:
        """Convert a stored attempt."""
        name = task_pb2.AttemptOutcome.Name(attempt.outcome).removeprefix("ATTEMPT_OUTCOME_").lower()
        return cls(
            attempt.number,
            attempt.instance_id,
            name if attempt.outcome else "running",
            attempt.error,
            attempt.app_version,
        )


@dataclass(frozen=True)
class Task:
    """A task. The final states are succeeded, failed, cancelled and expired."""

    id: str
    state: str
    result: Any
    unset_fields: Any
    error: str
    error_code: str
    waiting_reason: str
    awaited_signals: list[str]
    open_questions: list[Question]
    name: str
    user: str
    pool: str
    priority: str
    submitted_unix_ms: int
    finished_unix_ms: int | None
    attempts: list[Attempt]
    taken_by: str | None
    thread: str | None

    @classmethod
    def from_proto(cls, task: task_pb2.TaskInfo) -> Self:
        """Convert a task record."""
        return cls(
            id=task.id,
            state=model.state_name(task.state),
            result=with_placeholder(decode_value(task.result or "null")),
            unset_fields=with_placeholder(decode_value(task.unset_fields or "null")),
            error=task.error,
            error_code=model.user_error(task)[0],
            waiting_reason=task.waiting_reason,
            awaited_signals=list(task.wait.signals),
            open_questions=[Question.from_proto(each) for each in task.open_questions],
            name=task.name,
            user=task.user,
            pool=task.pool,
            priority=model.CLASSES[task.priority].name,
            submitted_unix_ms=task.submitted_unix_ms,
            finished_unix_ms=task.finished_unix_ms or None,
            attempts=[Attempt.from_proto(attempt) for attempt in task.attempts],
            taken_by=task.taker_id or None,
            thread=task.thread or None,
        )


@dataclass(frozen=True)
class TaskList:
    """The newest matching tasks, without results and errors."""

    tasks: list[Task]
    is_truncated: bool


@dataclass(frozen=True)
class StepPage:
    """Recorded steps, in order. Pass `next` as `after` to continue; an empty page means no more at the moment."""

    steps: list[Step]
    next: str


@dataclass(frozen=True)
class LogPage:
    """Log lines, in order. Pass `next` as `after` to continue; an empty page means no more at the moment."""

    lines: list[LogLine]
    next: str


@dataclass(frozen=True)
class Error:
    """The request failed. Unless `definite` is true it may have been applied: retry with the same Idempotency-Key."""

    code: str
    message: str
    definite: bool


def encode(body: object) -> str:
    """Encode a response body as one line of JSON."""
    return (
        json.dumps(body, default=vars).replace(f'"{PLACEHOLDER}', PLACEHOLDER).replace(f'{PLACEHOLDER}"', PLACEHOLDER)
    )


def with_placeholder(value: Any) -> Any:
    """Mark a large value, so that it can be streamed into its place in an encoded body."""
    return f"{PLACEHOLDER}{value}{PLACEHOLDER}" if isinstance(value, Unloaded) and parse_reference(value) else value


def step_with_placeholder(step: Step) -> Step:
    """Mark a step's result if it is large."""
    return replace(step, result=with_placeholder(step.result))


def parse_placeholder(text: str) -> Reference:
    """Return the reference between two placeholders."""
    reference = parse_reference(text)
    assert reference is not None
    return reference
