"""The order and batching of a worker's session messages."""

from coordinator.api.v1.session_pb2 import Goodbye, Heartbeat, LaunchReport, LaunchReports, OpenRequest
from worker_agent.cluster.session.outbox import BATCH_BYTES_MAX, Outbox

FIRST, SECOND, THIRD = (LaunchReport(job_id=name) for name in "abc")


def batch(*reports: LaunchReport) -> OpenRequest:
    return OpenRequest(launch_reports=LaunchReports(reports=reports))


def written(outbox: Outbox, *reports: LaunchReport) -> list[OpenRequest]:
    """Queue the reports, and return every message that may then be written."""
    for report in reports:
        outbox.put(OpenRequest(launch_report=report))
    return list(iter(outbox.take, None))


def test_only_reports_wait_until_the_leader_has_read_the_last_batch() -> None:
    outbox, heartbeat = Outbox(), OpenRequest(heartbeat=Heartbeat(sequence=1))
    assert written(outbox, FIRST) == [batch(FIRST)]
    assert written(outbox, SECOND) == []
    outbox.put(heartbeat)
    assert written(outbox, THIRD) == [heartbeat]
    outbox.on_batch_read()
    assert written(outbox) == [batch(SECOND, THIRD)]


def test_goodbye_follows_the_last_report_without_waiting() -> None:
    outbox, goodbye = Outbox(), OpenRequest(goodbye=Goodbye())
    written(outbox, FIRST)
    written(outbox, SECOND)
    outbox.put(goodbye)
    assert written(outbox) == [batch(SECOND), goodbye]


def test_large_reports_are_split_among_batches() -> None:
    outbox, large = Outbox(), LaunchReport(output=bytes(BATCH_BYTES_MAX // 2))
    assert written(outbox, large, large, FIRST) == [batch(large, large)]
    outbox.on_batch_read()
    assert written(outbox) == [batch(FIRST)]
