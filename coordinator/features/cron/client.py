"""The client namespace for cron."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import aclosing

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.api.v1 import cluster_pb2, cron_pb2, types_pb2
from coordinator.api.v1.cron_pb2_grpc import CronServiceStub
from coordinator.common.model.cron import DEFAULT_SET, LaunchState
from coordinator.common.model.errors import InvalidRequest, RefusalReason, Refused
from coordinator.common.rpc.admin import AsyncNodesClient
from coordinator.common.rpc.blocking import blocking, blocking_iterator
from coordinator.common.rpc.connection import BlockingNamespace, Namespace, encode_record
from coordinator.common.rpc.masters import consistency, new_request_id
from coordinator.features.cron import output_reader
from coordinator.features.cron.codec import needs_version_3


class AsyncCronClient(Namespace):
    """`cluster.cron`: jobs and their launches."""

    async def list(self, *, job_id: str = "", next: int = 0, stale: bool = False) -> records.ListJobsResponse:
        """List the jobs.

        Args:
            job_id: Only this job.
            next: How many of each job's coming times to include; 0 means 1.
            stale: Let a master answer from its own state, which works without a leader but may be out of date.
        """
        request = cron_pb2.ListJobsRequest(consistency=consistency(stale), job_id=job_id, next=next)
        response = await self._masters.call(lambda link: link.stub(CronServiceStub).ListJobs, request)
        return from_proto(records.ListJobsResponse, response)

    async def apply(
        self,
        jobs: Iterable[records.CronJobSpec],
        *,
        job_set: str = DEFAULT_SET,
        dry_run: bool = False,
        prune: bool = False,
        request_id: str = "",
    ) -> records.ApplyJobsResponse:
        """Create or replace jobs, and return the changes.

        Args:
            jobs: The definitions. Without `retry`, a command or a function is never repeated.
            job_set: The set that they belong to.
            dry_run: Report what would happen, and change nothing.
            prune: Delete all other jobs of the set.
            request_id: Makes your own retry apply at most once. Generated if empty.

        Raises:
            DefiniteError: A definition is invalid, or a job belongs to another set. Nothing has changed.

        Examples:
            ```python
            job = records.CronJobSpec(id="report", schedule="0 3 * * *", time_zone="Europe/Oslo", command=["./report"])
            await cluster.cron.apply([job])
            ```
        """
        request = cron_pb2.ApplyJobsRequest(
            jobs=[*map(encode_record, jobs)], dry_run=dry_run, prune=prune, request_id=request_id or new_request_id()
        )
        if job_set != DEFAULT_SET:
            request.job_set = job_set
        if request.job_set or any(map(needs_version_3, request.jobs)):
            await self._require_version_3()
        response = await self._masters.call(lambda link: link.stub(CronServiceStub).ApplyJobs, request)
        return from_proto(records.ApplyJobsResponse, response)

    async def _require_version_3(self) -> None:
        """Raise Refused while a master may be of an older release, which would prune every set."""
        query = cluster_pb2.GetStatusRequest()
        version = (await self._masters.call(lambda link: link.cluster.GetStatus, query)).cluster_version
        if version < 3:
            raise Refused(
                RefusalReason.PRECONDITION,
                f"a set, every_machine and alert_channel need cluster version 3, but the cluster is at {version}; "
                "upgrade every master and worker (see `clusterctl status`)",
            )

    async def delete(self, job_id: str, *, request_id: str = "") -> None:
        """Delete a job and its history.

        Args:
            job_id: The job's id.
            request_id: Makes your own retry apply at most once. Generated if empty.

        Raises:
            Refused: The job does not exist.
        """
        request = cron_pb2.DeleteJobRequest(job_id=job_id, request_id=request_id or new_request_id())
        await self._masters.call(lambda link: link.stub(CronServiceStub).DeleteJob, request)

    async def set_paused(self, job_id: str, paused: bool, *, request_id: str = "") -> None:
        """Pause or resume a job.

        Args:
            job_id: The job's id.
            paused: False resumes it.
            request_id: Makes your own retry apply at most once. Generated if empty.

        Raises:
            Refused: The job does not exist.
        """
        request = cron_pb2.SetJobPausedRequest(job_id=job_id, paused=paused, request_id=request_id or new_request_id())
        await self._masters.call(lambda link: link.stub(CronServiceStub).SetJobPaused, request)

    async def trigger(
        self, job_id: str, *, force: bool = False, scheduled_at_unix_ms: int = 0, request_id: str = ""
    ) -> records.TriggerJobResponse:
        """Launch a job now.

        Args:
            job_id: The job's id.
            force: Ignore its overlap policy.
            scheduled_at_unix_ms: Run it for this past scheduled time, in Unix milliseconds.
            request_id: Makes your own retry apply at most once. Generated if empty.

        Raises:
            Refused: The job does not exist, or its overlap policy skips the launch.
        """
        request = cron_pb2.TriggerJobRequest(
            job_id=job_id,
            force=force,
            scheduled_at_unix_ms=scheduled_at_unix_ms,
            request_id=request_id or new_request_id(),
        )
        response = await self._masters.call(lambda link: link.stub(CronServiceStub).TriggerJob, request)
        return from_proto(records.TriggerJobResponse, response)

    async def cancel(
        self, job_id: str, *, scheduled_at_unix_ms: int = 0, reason: str = "", request_id: str = ""
    ) -> records.CancelLaunchesResponse:
        """Stop a job's running launches and drop its waiting ones.

        Args:
            job_id: The job's id.
            scheduled_at_unix_ms: Only the launch for this time, in Unix milliseconds.
            reason: Shown in the history.
            request_id: Makes your own retry apply at most once. Generated if empty.

        Raises:
            Refused: The job does not exist.
        """
        request = cron_pb2.CancelLaunchesRequest(
            job_id=job_id,
            scheduled_at_unix_ms=scheduled_at_unix_ms,
            reason=reason,
            request_id=request_id or new_request_id(),
        )
        response = await self._masters.call(lambda link: link.stub(CronServiceStub).CancelLaunches, request)
        return from_proto(records.CancelLaunchesResponse, response)

    async def history(
        self,
        *,
        job_id: str = "",
        latest: int = 0,
        missed: bool = False,
        states: Sequence[str] = (),
        since_unix_ms: int = 0,
        until_unix_ms: int = 0,
        omit_output: bool = False,
        stale: bool = False,
    ) -> records.ListLaunchesResponse:
        """List launches, newest first.

        Args:
            job_id: Only those of this job.
            latest: The most launches to return; 0 means 100.
            missed: Only those that did not run.
            states: Only those in these states, such as `["failed", "timed_out", "lost"]`.
            since_unix_ms: The earliest scheduled time, in Unix milliseconds.
            until_unix_ms: The latest one; 0 for no limit.
            omit_output: Leave out their output.
            stale: Let a master answer from its own state, which works without a leader but may be out of date.
        """
        request = cron_pb2.ListLaunchesRequest(
            consistency=consistency(stale),
            job_id=job_id,
            latest=latest,
            missed=missed,
            states=[_encode_state(state) for state in states],
            since_unix_ms=since_unix_ms,
            until_unix_ms=until_unix_ms,
            omit_output=omit_output,
        )
        response = await self._masters.call(lambda link: link.stub(CronServiceStub).ListLaunches, request)
        # An older master ignores the filter. If every launch matches all the same, its answer is right.
        if request.states and any(launch.state not in request.states for launch in response.launches):
            raise InvalidRequest(
                "cannot filter launches by state, because a master runs an older release; "
                "upgrade every master (see `clusterctl status`), or list them without the filter"
            )
        return from_proto(records.ListLaunchesResponse, response)

    async def logs(
        self, job_id: str, scheduled_at_unix_ms: int, *, attempt: int = 0, follow: bool = False
    ) -> AsyncGenerator[records.ReadOutputResponse]:
        """Yield a launch's output from the worker that ran it. A gap in `offset_bytes` marks discarded output.

        Args:
            job_id: The job's id.
            scheduled_at_unix_ms: The launch's scheduled time, in Unix milliseconds.
            attempt: The attempt's number; 0 for the latest.
            follow: Continue until the run ends.

        Raises:
            Refused: The launch does not exist, or did not run.
            WorkerUnreachable: The worker with the output cannot be reached.
        """

        async def find_launch() -> records.Launch:
            response = await self.history(job_id=job_id, latest=10_000, since_unix_ms=scheduled_at_unix_ms)
            for launch in response.launches:
                if (launch.job_id, launch.scheduled_at_unix_ms) == (job_id, scheduled_at_unix_ms):
                    return launch
            raise Refused(RefusalReason.NOT_FOUND, f"{job_id} has no launch scheduled at {scheduled_at_unix_ms} ms")

        async def find_address(worker_id: str) -> str:
            nodes = (await AsyncNodesClient(self._connection).list(node_id=worker_id)).nodes
            return nodes[0].node.grpc_address

        reader = output_reader.RunOutputReader(self._workers, find_launch, find_address, self._masters.timeout_s)
        async with aclosing(reader.read(attempt, follow=follow)) as chunks:
            async for chunk in chunks:
                yield chunk


def _encode_state(state: str) -> types_pb2.LaunchState.ValueType:
    numbers = {each.name.lower(): each.value for each in LaunchState}
    if state not in numbers:
        raise InvalidRequest(f"invalid launch state {state!r}; use a list of {', '.join(numbers)}")
    return types_pb2.LaunchState.ValueType(numbers[state])


class CronClient(BlockingNamespace[AsyncCronClient]):
    """The blocking form of `AsyncCronClient`."""

    _ASYNC = AsyncCronClient

    list = blocking(AsyncCronClient.list)
    apply = blocking(AsyncCronClient.apply)
    delete = blocking(AsyncCronClient.delete)
    set_paused = blocking(AsyncCronClient.set_paused)
    trigger = blocking(AsyncCronClient.trigger)
    cancel = blocking(AsyncCronClient.cancel)
    history = blocking(AsyncCronClient.history)
    logs = blocking_iterator(AsyncCronClient.logs, reads_ahead=False)
