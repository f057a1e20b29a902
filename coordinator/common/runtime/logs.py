"""Daemon logging: one line of text or JSON per record, with UTC timestamps.

A cause id links related records. Pass it as `extra={"cause": ...}`, or use `with cause(...)` to set it for a block and
the tasks started in it.

    2026-01-05T10:30:00.123Z INFO    w1 worker_agent.daemon.agent: launch loop_01 ended cause=cron/loop_01/4711
"""

from __future__ import annotations

import logging
import sys
from contextlib import AbstractContextManager
from contextvars import ContextVar
from datetime import UTC, datetime
from typing import TYPE_CHECKING, TextIO

from coordinator.common.model.errors import ConfigError
from coordinator.common.model.escaping import escape, safe_json
from coordinator.common.runtime.variables import setting

if TYPE_CHECKING:
    from coordinator.common.config.settings import LoggingSettings

LEVELS = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}
QUIET_LOGGERS = ("aiohttp.access", "asyncio", "grpc", "pysyncobj", "urllib3", "consul")
"""Noisy libraries, limited to warnings and errors."""

_cause: ContextVar[str] = ContextVar("cause", default="")


def cause(cause_id: str) -> AbstractContextManager[None]:
    """Attach `cause_id` to every record in the block that has no cause of its own."""
    return setting(_cause, cause_id)


def configure(settings: LoggingSettings, daemon_id: str, stream: TextIO | None = None) -> None:
    """Configure logging for the process, replacing any earlier call's handler.

    `stream` defaults to standard error. Raises ConfigError for an unknown level or format.
    """
    problems = []
    if settings.level not in LEVELS:
        problems.append(f"logging.level is {settings.level!r}; use one of {', '.join(LEVELS)}")
    if settings.format not in ("text", "json"):
        problems.append(f"logging.format is {settings.format!r}; use text or json")
    if problems:
        raise ConfigError(problems)
    handler = logging.StreamHandler(sys.stderr if stream is None else stream)
    handler.setFormatter(JsonFormatter(daemon_id) if settings.format == "json" else TextFormatter(daemon_id))
    root = logging.getLogger()
    for old in list(root.handlers):
        if isinstance(old.formatter, JsonFormatter | TextFormatter):
            root.removeHandler(old)
    root.addHandler(handler)
    set_level(settings.level)
    logging.captureWarnings(True)


def set_level(level: str) -> None:
    """Set the process's log level to one of LEVELS."""
    logging.getLogger().setLevel(LEVELS[level])
    for name in QUIET_LOGGERS:
        logging.getLogger(name).setLevel(max(logging.WARNING, LEVELS[level]))


class TextFormatter(logging.Formatter):
    """Formats a record as one line, followed by an indented traceback if it has one."""

    def __init__(self, daemon_id: str) -> None:
        super().__init__()
        self._daemon_id = daemon_id

    def format(self, record: logging.LogRecord) -> str:
        parts = [_time(record), f"{record.levelname:<7}", self._daemon_id, f"{record.name}:", record.getMessage()]
        if cause_id := _cause_id(record):
            parts.append(f"cause={cause_id}")
        line = escape(" ".join(parts))
        if trace := _trace(self, record):
            line += "\n" + "\n".join(f"    {escape(part)}" for part in trace.splitlines())
        return line


class JsonFormatter(logging.Formatter):
    """Formats a record as one JSON object. Omits `cause` and `exception` when empty."""

    def __init__(self, daemon_id: str) -> None:
        super().__init__()
        self._daemon_id = daemon_id

    def format(self, record: logging.LogRecord) -> str:
        fields = {
            "time": _time(record),
            "level": record.levelname.lower(),
            "daemon": self._daemon_id,
            "logger": record.name,
            "message": record.getMessage(),
        }
        if cause_id := _cause_id(record):
            fields["cause"] = cause_id
        if trace := _trace(self, record):
            fields["exception"] = trace
        return safe_json(fields, separators=(",", ":"))


def _time(record: logging.LogRecord) -> str:
    at = datetime.fromtimestamp(record.created, UTC)
    return at.strftime("%Y-%m-%dT%H:%M:%S.") + f"{at.microsecond // 1_000:03}Z"


def _cause_id(record: logging.LogRecord) -> str:
    return str(getattr(record, "cause", "") or _cause.get())


def _trace(formatter: logging.Formatter, record: logging.LogRecord) -> str:
    if record.exc_info and record.exc_info[0]:
        return formatter.formatException(record.exc_info)
    return record.exc_text or ""  # A record from another process has only the text.
