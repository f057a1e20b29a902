"""Send the gateway process's log lines and audit records to its worker, which writes them with its own."""

from __future__ import annotations

import logging

from coordinator.api.v1.access_pb2 import AuditRecord
from coordinator.common.tls import audit
from worker_agent.common.protocol.channel import RuntimeChannel
from worker_agent.tasks.gateway.process.protocol import Audit, Log


class _LogForwarder(logging.Handler):
    def __init__(self, channel: RuntimeChannel) -> None:
        super().__init__()
        self._channel = channel

    def emit(self, record: logging.LogRecord) -> None:
        traceback = logging.Formatter().formatException(record.exc_info) if record.exc_info else ""
        line = Log(logger=record.name, level=record.levelno, text=record.getMessage(), traceback=traceback)
        self._channel.loop.call_soon_threadsafe(self._channel.note, line, 0)


class _AuditForwarder(audit.Receiver):
    def __init__(self, channel: RuntimeChannel) -> None:
        super().__init__()
        self._channel = channel

    def write(self, entry: AuditRecord) -> None:
        self._channel.note(Audit(entry.SerializeToString()), 0)


def forward_records(channel: RuntimeChannel) -> None:
    """Send all further log lines, warnings and audit records of this process over a channel."""
    logging.getLogger().addHandler(_LogForwarder(channel))
    logging.captureWarnings(True)
    audit.receivers.append(_AuditForwarder(channel))


def write_record(forwarded: Audit) -> None:
    """Add a record of the gateway process to this one's audit log. That process has limited the refusals."""
    for receiver in audit.receivers:
        receiver.write(AuditRecord.FromString(forwarded.record))


def write_line(line: Log) -> None:
    """Log a line of the gateway process as if this process had written it."""
    logger = logging.getLogger(line.logger)
    record = logger.makeRecord(line.logger, line.level, "", 0, line.text, (), None)
    record.exc_text = line.traceback
    logger.handle(record)
