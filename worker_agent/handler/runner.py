"""Run an app's handlers, hooks and health checks. Handler processes and `AppTester` share this code."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Callable
from contextlib import AsyncExitStack, ExitStack, closing, nullcontext
from functools import partial
from inspect import iscoroutinefunction
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakValueDictionary

from coordinator.common.model.errors import InvalidRequest, QuotaTooSmall
from coordinator.common.model.formatting import format_names
from coordinator.features.blobs.reference import PAYLOAD_INLINE_BYTES_MAX
from coordinator.features.blobs.transfer import load_value, store_value
from coordinator.fleet.tasks.losses import refuses_losses
from coordinator.fleet.tasks.model import ERROR_CHARS_MAX
from coordinator.fleet.tasks.unset_fields import add_to_arguments
from worker_agent.base.process.release import release_advice
from worker_agent.common.cache.private import key_prefix
from worker_agent.common.protocol.requests import Changes, Invocation, Runtime
from worker_agent.common.protocol.settings import SdkSettings
from worker_agent.errors import NonDeterministic, PermanentError, RetryAfter, Suspended, Throttled
from worker_agent.handler.argument_trial import ArgumentDecoder
from worker_agent.handler.leftovers import describe_leftovers, find_given_up, refuse_running_threads
from worker_agent.handler.model_clients import preload
from worker_agent.runtime.app_code import handler_package
from worker_agent.runtime.attachments import ChatMessages
from worker_agent.runtime.batching import TaskBatcher
from worker_agent.runtime.cache.tiered import TieredCache
from worker_agent.runtime.invoke import invoke
from worker_agent.runtime.llm.metered_http.intercept import meter_clients
from worker_agent.runtime.llm.outages import deciding_error, find_outage, is_transient
from worker_agent.runtime.locations import locate_definition, locate_raise
from worker_agent.runtime.logs import warn_in_task_log
from worker_agent.runtime.metering import cutoffs
from worker_agent.runtime.metering.attribution import ChargedAttempt, owned_by
from worker_agent.runtime.metering.call import CallRefused
from worker_agent.runtime.metering.meter import Meter
from worker_agent.runtime.metering.stopped import StoppedCalls
from worker_agent.runtime.replay.branches import attempt_tasks, create_task
from worker_agent.runtime.replay.calls import Replay
from worker_agent.runtime.replay.entries.failures import (
    explain_replayed,
    has_final_cause,
    is_final,
    mark_final,
    original_of,
)
from worker_agent.runtime.replay.inbox import Inbox
from worker_agent.runtime.replay.matching import Inspector
from worker_agent.runtime.replay.timeouts import track_timeouts
from worker_agent.runtime.resources import Resources
from worker_agent.runtime.thread_context import carry_context
from worker_agent.runtime.tracing import FIRST_SPAN_VALUE, attempt_span
from worker_agent.runtime.values.blobs import TaskBlobs, store_changes
from worker_agent.runtime.values.field_changes import UnknownFields, UnreadableValue
from worker_agent.runtime.values.payloads import encode
from worker_agent.sdk.app import App
from worker_agent.sdk.caller_history import with_converted_parts, without_authority
from worker_agent.sdk.context import Context
from worker_agent.sdk.guard import Guard
from worker_agent.sdk.handler import Handler
from worker_agent.sdk.internals import Internals

if TYPE_CHECKING:
    from worker_agent.runtime.workspace.copies import Copies

# Only an app that uses a browser or a workspace imports these.
_BROWSERS = "worker_agent.runtime.browser.pool"
_COPIES = "worker_agent.runtime.workspace.copies"


def describe_error(error: BaseException) -> str:
    """Return an exception's type, message, notes and any advice on one line."""
    try:
        message = " ".join([str(error), *getattr(error, "__notes__", ())])[: 8 * ERROR_CHARS_MAX]
    except BaseException:
        message = "<its __str__ failed>"
    return " ".join(f"{type(error).__name__}: {message}".split()).removesuffix(":") + release_advice(error)


class Returned(NamedTuple):
    """What an attempt leaves when its handler returns. Large values are replaced by blob references."""

    result: str
    """As JSON."""
    changes: Changes
    """Those that are not committed yet."""
    finish_reason: str
    """See Task.finish_reason."""


class Runner:
    """Runs one app on the current event loop. `warn` tells the app's author about a mistake in the running attempt."""

    def __init__(
        self,
        app: App,
        settings: SdkSettings,
        inspector: Inspector | None = None,
        *,
        warn: Callable[[str], None] = warn_in_task_log,
    ) -> None:
        meter_clients()
        carry_context()
        track_timeouts()
        self._refuses_unattributed = settings.llm.refuse_unattributed
        self._app = app
        self._inspector = inspector
        self._warn = warn
        self._resources = Resources(settings)
        self.stopped_calls = self._resources.get(StoppedCalls)
        self._batchers = {
            name: TaskBatcher(each.function, each.batch_size, each.batch_wait_s, bool(each.context_parameter))
            for name, each in app.handlers.items()
            if each.batch_size
        }
        self._decoder = ArgumentDecoder()
        self._inboxes: WeakValueDictionary[tuple[str, int], Inbox] = WeakValueDictionary()
        self._plain_handlers = {name for name, each in app.handlers.items() if not iscoroutinefunction(each.function)}
        self._meters: dict[object, Meter] = {}
        """The meters of synchronous handlers, by the asyncio task that runs the attempt."""
        self._contexts: dict[object, Context] = {}
        """The `Context` of each running handler, by the asyncio task that runs the attempt."""
        self._checks: dict[str, asyncio.Task[str]] = {}

    async def start(self) -> None:
        """Run the startup hooks, and launch the browsers if the app asks for them."""
        for hook in self._app.startup_hooks:
            await self._invoke_for_nobody(hook)
        if self._app.launches_browser:
            from worker_agent.runtime.browser.pool import BrowserPool

            await self._resources.get(BrowserPool).start()

    async def preload_models(self) -> None:
        """Load the clients of the configured model providers, so that no turn waits for them."""
        await preload(self._resources)

    async def close(self) -> None:
        """Run all shutdown hooks, even if one fails, and then close the resources."""
        async with AsyncExitStack() as stack:
            stack.push_async_callback(self._resources.close)
            for hook in self._app.shutdown_hooks:
                stack.push_async_callback(self._invoke_for_nobody, hook)
            await self.stopped_calls.close()  # First, because a hook that closed their client would raise their charge.

    async def forget(self, user: str) -> None:
        """Drop what this process keeps for an erased user."""
        if cache := self._resources.find(TieredCache):
            cache.forget(key_prefix(self._resources.settings, user))
        if _BROWSERS in sys.modules:
            from worker_agent.runtime.browser.pool import BrowserPool
            from worker_agent.sdk.browser import user_owner

            if browsers := self._resources.find(BrowserPool):
                await browsers.forget(user_owner(user))
        if copies := self._find_copies():
            await copies.forget(user)

    async def trim_copies(self, share: float) -> bool:
        """Set this process's share of the cache of workspaces, and evict the excess. Return whether any copy stays."""
        copies = self._find_copies()
        if copies is None:
            return False
        copies.share = share
        await copies.trim()
        return copies.cost_bytes > 0

    def _find_copies(self) -> Copies | None:
        if _COPIES not in sys.modules:
            return None
        from worker_agent.runtime.workspace.copies import Copies

        return self._resources.find(Copies)

    async def run(
        self, invocation: Invocation, runtime: Runtime, on_start: Callable[[], object] = lambda: None
    ) -> Returned:
        """Run one attempt. `on_start` is called just before the handler.

        Raises the handler's exception, or one that it swallowed but must not survive, such as Throttled.
        """
        task, loop = asyncio.current_task(), asyncio.get_running_loop()
        if loop.get_task_factory() is None:
            loop.set_task_factory(create_task)
        warn = self._conflict_warner(invocation.name) if self._resources.settings.is_development else None
        replay = Replay(runtime, invocation, find_outage, self._inspector, warn=warn)
        meter = Meter(runtime, replay, self._resources, invocation.user)
        if invocation.name in self._plain_handlers:
            self._meters[task] = meter
        try:
            result, changes = await self._run(invocation, runtime, replay, meter, on_start)
        except NonDeterministic as error:
            error.locate(locate_definition(self._app.handlers[invocation.name].function))
            raise
        except Exception:
            replay.writer.report_failures()
            raise
        finally:
            self._meters.pop(task, None)
            self._contexts.pop(task, None)
            await meter.close()
            replay.branches.close()
        finish_reason = await cutoffs.finish_reason(replay, result)
        return Returned(result=result, changes=changes, finish_reason=finish_reason)

    def _conflict_warner(self, name: str) -> Callable[[str], None] | None:
        # Only built-in tasks have their own serial queue. It orders their writes, and authors cannot change them.
        is_built_in = self._app.handlers[name].definition.traits.has_own_line
        return None if is_built_in else self._warn

    def unblock_threads(self, task: object) -> None:
        """Stop the model calls and workspace programs for which the threads of a cancelled attempt may be waiting."""
        if meter := self._meters.get(task):
            meter.stop()
        if context := self._contexts.get(task):
            Internals(context).abort_programs()

    async def _run(
        self, invocation: Invocation, runtime: Runtime, replay: Replay, meter: Meter, on_start: Callable[[], object]
    ) -> tuple[str, Changes]:
        handler = self._app.handlers[invocation.name]
        decode = partial(self._decoder.decode, handler, is_shared=invocation.is_shared)
        inbox = Inbox(invocation, handler.definition.serial, runtime, replay, decode)
        self._inboxes[invocation.task_id, invocation.attempt] = inbox
        context = Context(
            invocation,
            runtime=runtime,
            replay=replay,
            resources=self._resources,
            inbox=inbox,
            meter=meter,
            definition=handler.definition,
            parameter_name=handler.context_parameter,
        )
        self._contexts[asyncio.current_task()] = context
        tracing = ExitStack() if "opentelemetry.trace" in sys.modules else None
        handler_package.set(str(getattr(handler.function, "__module__", "")).partition(".")[0])
        refuses_losses.set(replay.is_strict)
        owner = ChargedAttempt(self._refuses_unattributed, context, meter)
        started_tasks: set[asyncio.Task[Any]] = set()
        attempt_tasks.set(started_tasks)
        with (
            tracing or nullcontext(),
            owned_by(owner),
            replay.attempt(),
            closing(replay),
            self._decoder.holding(invocation),
        ):
            if invocation.may_resume:
                await replay.load()
            if tracing:
                first_span = await replay.recall(FIRST_SPAN_VALUE)
                tracing.enter_context(attempt_span(invocation, first_span, replay.remember))
            text = await load_value(blobs := TaskBlobs(runtime), invocation.arguments)
            if invocation.unset_fields:
                text = add_to_arguments(text, json.loads(await load_value(blobs, invocation.unset_fields)))
            try:
                if handler.guard or invocation.may_resume:
                    guard = Guard(context, handler.guard)
                    inbox.guard = guard
                    verdict = await guard.check_own()
                    if verdict and verdict.refusal:
                        return await _answer_refused(context, handler, verdict.refusal), replay.changes
                    if verdict:
                        text = verdict.apply(text)
                if handler.definition.chat and ";base64," in text:  # Every way to the model starts from this text.
                    converter = ChatMessages(
                        runtime, replay, self._resources, cluster_version=invocation.cluster_version
                    )
                    text = await with_converted_parts(text, converter.inline_part)
                try:
                    arguments = handler.bind(context, await decode(text, invocation.user))
                    if invocation.thread and (thread := context.thread):
                        if "messages" in arguments:
                            arguments["messages"] = await thread.history()
                    else:
                        Internals(context).set_arguments(text)
                        is_conversation = handler.definition.chat or handler.definition.is_serial_in_thread
                        if is_conversation and "messages" in arguments:
                            arguments["messages"] = without_authority(arguments["messages"])
                    inbox.is_starting = invocation.name in self._plain_handlers
                    if handler.batch_size:
                        result = await self._batchers[invocation.name].run(arguments, invocation.attempt > 1, on_start)
                    else:
                        on_start()
                        result = await invoke(handler.function, **arguments)
                except Exception as error:
                    cause = deciding_error(error)
                    if isinstance(cause, UnreadableValue) and invocation.is_strict:
                        replay.fail(cause.as_pause())
                    if replay.order.is_replaying and not _is_deliberate(error):
                        replay.check()  # The earlier attempts got further, so the code may have changed.
                        await replay.order.catch_up(
                            f"raises {type(error).__name__}",
                            location=locate_raise(error),
                            error=describe_error(error)[:200],
                            error_type=type(error),
                            difference=UnknownFields.difference_of(error),
                        )
                    raise
                replay.check()
                await replay.order.catch_up("returns")
            except asyncio.CancelledError:
                replay.branches.raise_if_unwound()
                raise
            except (Exception, Throttled, Suspended, BaseExceptionGroup) as error:
                replay.branches.raise_if_unwound()
                await replay.drain()
                causes = _leaves(error)
                if all(isinstance(each, Throttled | QuotaTooSmall) for each in causes):
                    for cause in causes:
                        if not isinstance(cause, Throttled):  # Waiting would not help.
                            raise cause from None
                        replay.note_throttle(cause)
                replay.check()
                explain_replayed(deciding_error(error))
                if refusal := _wrapped_refusal(error):
                    raise refusal from None
                if isinstance(error, Exception):
                    await replay.tries.restart_all()
                await _settle_final_failure(replay, error)
                raise
            replay.branches.raise_if_unwound()
            replay.waits.close()
            replay.check()
            try:
                if started_tasks:  # Only now. After a failure or a suspension, the next attempt starts them again.
                    self._check_leftovers(started_tasks, replay, owner)
                replay.unstarted.refuse_any(started_tasks)
                if owner.calling_threads and replay.is_strict:
                    await refuse_running_threads(owner.calling_threads)
                text = handler.encode_result(result, cluster_version=invocation.current_cluster_version)
            except InvalidRequest as error:
                if replay.journal.finished_effects:
                    names = [repr(name) for name in replay.journal.finished_effects]
                    error.add_note(f"(these steps have already run: {format_names(names)})")
                raise
            text = await store_value(blobs, text, PAYLOAD_INLINE_BYTES_MAX)
            await store_changes(runtime, replay.changes)
            await replay.finish()
            return text, replay.changes

    def _check_leftovers(self, started_tasks: set[asyncio.Task[Any]], replay: Replay, owner: ChargedAttempt) -> None:
        """Refuse the handler's own unfinished asyncio tasks. One that a step has started may serve a shared client.

        It must not have called a model, or this task may have paid for other users.
        """
        given_up = find_given_up(replay.branches.tasks)
        if given_up:
            replay.unstarted.excuse()
        own = describe_leftovers((replay.branches.tasks | (owner.calling_tasks & started_tasks)) - given_up)
        if own and replay.is_strict:
            raise InvalidRequest(own[0])
        for message in describe_leftovers(started_tasks):
            self._warn(message)

    def handle_timeout(self, task: object) -> tuple[float, str]:
        """Decide whether the timed-out attempt in an asyncio task gets more time for a running step.

        Return the extra seconds (0 for none), and the name of a running step that must not be repeated (or "").
        """
        context = self._contexts.get(task)
        return Internals(context).replay.handle_timeout() if context else (0, "")

    def interrupt(self, task_id: str, attempt: int, message_id: str, may_take: bool) -> None:
        """Pass a newer message to `Inbox.interrupt` of an attempt, if it still runs."""
        if inbox := self._inboxes.get((task_id, attempt)):
            inbox.interrupt(message_id, may_take)

    async def check_dependencies(self, timeout_s: float) -> dict[str, str]:
        """Run the health checks concurrently. Return each one's error, or "" if it passed."""
        for name in self._app.health_checks:
            # Do not start another thread for a check that is still stuck.
            if name not in self._checks or self._checks[name].done():
                self._checks[name] = asyncio.create_task(self._check(name, timeout_s))
        if checks := dict(self._checks):
            await asyncio.wait(checks.values(), timeout=timeout_s)
        late = f"no answer within {timeout_s:g} s"
        return {name: check.result() if check.done() else late for name, check in checks.items()}

    async def _check(self, name: str, timeout_s: float) -> str:
        try:
            async with asyncio.timeout(timeout_s):
                return (
                    "the check returned False"
                    if await self._invoke_for_nobody(self._app.health_checks[name]) is False
                    else ""
                )
        except (Exception, Throttled) as error:
            return describe_error(error)

    async def _invoke_for_nobody(self, function: Callable[[], object]) -> object:
        with owned_by(ChargedAttempt(self._refuses_unattributed)):
            try:
                return await invoke(function)
            except Exception as error:
                if refusal := _wrapped_refusal(error):
                    raise refusal from None
                raise


async def _answer_refused(context: Context, handler: Handler, reply: str) -> str:
    """End a turn with its guard's reply, and return its JSON result."""
    await context.emit(reply)
    await Internals(context).replay.finish()
    # A typed caller could not decode a text as the result of a handler that returns nothing.
    return encode(None if handler.returns_nothing else reply, "the guard's reply")


def _is_deliberate(error: Exception) -> bool:
    """Return whether an error says what the task should do. In a replay, any other suggests a change of the code."""
    cause = deciding_error(error)
    return isinstance(cause, PermanentError | RetryAfter | QuotaTooSmall) or find_outage(error) is not None


async def _settle_final_failure(replay: Replay, error: BaseException) -> None:
    """Make an error that comes from an agent's run fail the task, unless the handler asks for a retry."""
    if not isinstance(error, Exception) or not has_final_cause(error):
        return
    if not is_transient(error):
        mark_final(error)
        await replay.release_final_failures()  # For a redrive.
    elif error.__cause__ and is_final(error.__cause__):  # As in `raise Outage(...) from error`.
        await replay.release_final_failures()


def _wrapped_refusal(error: BaseException) -> BaseException | None:
    """Return the meter's refusal that a model client has reported as a connection error. A retry would not help."""
    if isinstance(error, BaseExceptionGroup):
        return next(filter(None, map(_wrapped_refusal, error.exceptions)), None)
    seen: list[BaseException] = []
    while (cause := original_of(error).__cause__) and cause not in seen:
        if type(error).__name__ == "APIConnectionError" and isinstance(cause, QuotaTooSmall | CallRefused):
            return cause
        seen.append(error := cause)
    return None


def _leaves(error: BaseException) -> list[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        return [leaf for member in error.exceptions for leaf in _leaves(member)]
    return [error]
