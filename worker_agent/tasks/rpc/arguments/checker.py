"""Check the arguments of a batch of submissions: cheap ones on the event loop, the others in the checker process.

A batch is answered as a whole, and mixes users. So a router lets the owner defer what would delay the batch, and
sends that again in a batch of the user's own.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress

from coordinator.api.v1.catalog_pb2 import Catalog
from coordinator.api.v1.task_pb2 import SubmitOutcome, TaskSubmission
from coordinator.common.model.errors import CoordinatorError, InvalidArguments, Overloaded, PayloadTooLarge
from coordinator.common.runtime.grpc.errors import encode_error
from coordinator.common.runtime.loop_budget import LoopBudget
from coordinator.common.tls import audit
from coordinator.features.blobs.reference import ROW_INLINE_BYTES_MAX, VALUE_BYTES_MAX, split_reference
from coordinator.features.blobs.remote import RemoteBlobs
from coordinator.fleet.tasks.schemas import check_validator, compile_schema
from worker_agent.common.argument_cost import TOO_COSTLY, is_cheap
from worker_agent.common.fair_lock import FairLock
from worker_agent.tasks.owner.validation import submitted_definition
from worker_agent.tasks.rpc.arguments.digests import digest_arguments
from worker_agent.tasks.rpc.arguments.large import LargeArguments
from worker_agent.tasks.rpc.arguments.process import CheckerProcess
from worker_agent.tasks.rpc.arguments.schema import find_problem

USER_S_MAX = 0.02
"""Seconds of validation that one user may add to a shared batch. Their remaining submissions are then deferred."""
BATCH_S_MAX = 6.0
"""The time limit, in seconds, for validating a batch's arguments. By default, its router gives up after 10 s."""


class ArgumentChecker:
    """Validates submitted arguments against their handlers' schemas. Users share the checker process fairly."""

    def __init__(self, blobs_of: Callable[[str], RemoteBlobs]) -> None:
        self._large = LargeArguments(blobs_of)
        self._process = CheckerProcess()
        self._fair_lock = FairLock()
        self._budget = LoopBudget()

    async def close(self) -> None:
        """Stop the checker processes."""
        await asyncio.gather(self._process.close(), self._large.close())

    async def screen(
        self, submissions: Sequence[TaskSubmission], catalog: Catalog, may_defer: bool
    ) -> list[SubmitOutcome | None]:
        """Return the outcome of each submission that is refused or deferred, and None for those that pass.

        One that passes gets the digest of its arguments, if its idempotency key is bound to them.
        """
        outcomes: list[SubmitOutcome | None] = []
        spent_s: defaultdict[str, float] = defaultdict(float)
        deferred_users: set[str] = set()
        deadline_s = asyncio.get_running_loop().time() + BATCH_S_MAX
        for submission in submissions:
            user = submission.user
            if outcomes:
                await self._budget.wait()
            if may_defer and (user in deferred_users or spent_s[user] >= USER_S_MAX):
                outcome: SubmitOutcome | None = SubmitOutcome(is_deferred=True)
            else:
                started_s = time.monotonic()
                try:
                    is_valid = await self._check(submission, catalog, deadline_s=None if may_defer else deadline_s)
                    outcome = None if is_valid else SubmitOutcome(is_deferred=True)
                except CoordinatorError as error:
                    outcome = SubmitOutcome(error=encode_error(error))
                elapsed_s = time.monotonic() - started_s
                spent_s[user] += elapsed_s
                if split_reference(submission.arguments):  # The router allows extra time for these.
                    deadline_s += elapsed_s
            if user and outcome is not None and outcome.is_deferred:  # A user's tasks stay in order.
                deferred_users.add(user)
            outcomes.append(outcome)
        return outcomes

    async def _check(self, submission: TaskSubmission, catalog: Catalog, deadline_s: float | None) -> bool:
        """Validate a submission's arguments and return True, or raise CoordinatorError if they are refused.

        If the validation is expensive and `deadline_s` is None, skip it and return False to defer the submission.
        """
        definition = submitted_definition(submission, catalog)
        name = definition.name
        schema = definition.arguments_schema
        check_validator()  # The child process could not say why it fails.
        text = submission.arguments or "{}"
        large = split_reference(text)
        if large:
            _before, reference, _after = large
            size_bytes = reference.size_bytes
        else:
            size_bytes = len(text.encode())
        if size_bytes > VALUE_BYTES_MAX and not submission.is_committed:
            raise PayloadTooLarge(
                f"the arguments of {name} have {size_bytes} bytes, over the limit of {VALUE_BYTES_MAX}; "
                "store the data as a blob and pass its name"
            )
        if not large and size_bytes > ROW_INLINE_BYTES_MAX:
            raise PayloadTooLarge(
                f"the arguments of {name} have {size_bytes} bytes; upload them and send the reference"
            )

        # The estimate holds only for the engine without backtracking, which cannot compile every pattern.
        if not large and is_cheap(schema, text) and (not schema or compile_schema(schema, False)):
            problem = find_problem(schema, text, may_backtrack=False)
            if not problem and submission.kept_key.is_bound:
                submission.kept_key.arguments_digest = digest_arguments(text)
        elif deadline_s is None:
            return False
        elif large:
            problem = await self._large.find_problem(submission, schema, large)
        else:
            problem = await self._check_in_process(submission, schema, text, deadline_s)
        if problem == TOO_COSTLY:
            audit.refused("arguments", "SubmitTasks", f"user={submission.user[:64]} name={name}: {problem}")
        if problem:
            raise InvalidArguments(f"invalid arguments for {name}: {problem}")
        return True

    async def _check_in_process(self, submission: TaskSubmission, schema: str, text: str, deadline_s: float) -> str:
        if asyncio.get_running_loop().time() < deadline_s:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(deadline_s), self._fair_lock.hold(submission.user):
                    problem = await self._process.find_problem(schema, text)
                    if not problem and submission.kept_key.is_bound:
                        submission.kept_key.arguments_digest = await self._process.digest(text)
                    return problem
        raise Overloaded("too many large arguments are waiting for validation; try again later", retry_after_s=1.0)
