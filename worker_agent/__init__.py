"""The worker agent and its SDK. Agent authors start at tools/docs/agents/handlers.md, operators at README.md."""

from importlib import import_module

from worker_agent.base.process.bytecode import use_second_cache

TYPE_CHECKING = False  # Importing `typing` would delay every cron run.
use_second_cache()  # Here, so that it precedes all imports of a handler process.

__all__ = [
    "Adapter",
    "App",
    "BlockingContext",
    "BlockingWorkspace",
    "Context",
    "CoordinatorError",
    "File",
    "Forbidden",
    "FrontEnd",
    "InvalidArguments",
    "InvalidRequest",
    "InvalidSchedule",
    "LaunchContext",
    "ModelError",
    "NotConnected",
    "Outage",
    "OutcomeUnknown",
    "PayloadTooLarge",
    "PendingMessage",
    "PermanentError",
    "QueueFull",
    "QuotaExceeded",
    "QuotaTooSmall",
    "Refuse",
    "Refused",
    "Reply",
    "Resident",
    "ResidentError",
    "ResidentSetup",
    "Retraction",
    "RetryAfter",
    "RunResult",
    "SandboxEnded",
    "Selected",
    "StaleRead",
    "Step",
    "StepTimeout",
    "TaskCancelled",
    "TaskError",
    "TaskExpired",
    "TaskFailed",
    "TaskFinished",
    "TaskNotFound",
    "Thread",
    "Throttled",
    "TimedOut",
    "TooBusy",
    "TooManySchedules",
    "TooManySignals",
    "UnknownTask",
    "UrlRefused",
    "UserFacingError",
    "WaitCycle",
    "Workspace",
    "WorkspaceTooLarge",
    "WouldMissDeadline",
    "connect",
    "connect_async",
    "current_context",
    "estimate_tokens",
    "find_outage",
    "trim_history",
]

if TYPE_CHECKING:
    from coordinator.apps.threads.calls import File
    from coordinator.client import Retraction, connect, connect_async
    from coordinator.common.model.errors import (
        CoordinatorError,
        Forbidden,
        InvalidArguments,
        InvalidRequest,
        InvalidSchedule,
        PayloadTooLarge,
        QueueFull,
        QuotaExceeded,
        QuotaTooSmall,
        Refused,
        TaskCancelled,
        TaskError,
        TaskExpired,
        TaskFailed,
        TaskFinished,
        TaskNotFound,
        TimedOut,
        TooBusy,
        TooManySchedules,
        TooManySignals,
        UnknownTask,
        WouldMissDeadline,
    )
    from worker_agent.cluster.cron.run_python import LaunchContext
    from worker_agent.common.model_errors import ModelError
    from worker_agent.errors import (
        NotConnected,
        Outage,
        OutcomeUnknown,
        PermanentError,
        Refuse,
        ResidentError,
        RetryAfter,
        StaleRead,
        StepTimeout,
        Throttled,
        UrlRefused,
        UserFacingError,
        WaitCycle,
        WorkspaceTooLarge,
    )
    from worker_agent.residents.api import Resident
    from worker_agent.residents.program import ResidentSetup
    from worker_agent.runtime.llm.messages import Reply, estimate_tokens, trim_history
    from worker_agent.runtime.llm.outages import find_outage
    from worker_agent.runtime.replay.inbox import PendingMessage
    from worker_agent.sdk.adapter import Adapter
    from worker_agent.sdk.app import App
    from worker_agent.sdk.context import BlockingContext, Context, Selected, current_context
    from worker_agent.sdk.front_end import FrontEnd
    from worker_agent.sdk.steps import Step
    from worker_agent.sdk.threads import Thread
    from worker_agent.sdk.workspace import BlockingWorkspace, RunResult, SandboxEnded, Workspace
else:
    _RARE = {
        "worker_agent.sdk.workspace": ("BlockingWorkspace", "RunResult", "SandboxEnded", "Workspace"),
        "worker_agent.runtime.llm.messages": ("Reply", "estimate_tokens", "trim_history"),
        "worker_agent.common.model_errors": ("ModelError",),
        "worker_agent.runtime.llm.outages": ("find_outage",),
        "worker_agent.residents.api": ("Resident", "ResidentSetup"),
        "worker_agent.sdk.threads": ("File", "Thread"),
        "worker_agent.sdk.front_end": ("FrontEnd",),
        "worker_agent.sdk.adapter": ("Adapter",),
        "worker_agent.cluster.cron.run_python": ("LaunchContext",),
        "coordinator.client": ("Retraction", "connect", "connect_async"),
    }
    _COMMON = (
        "worker_agent.errors",
        "coordinator.common.model.errors",
        "worker_agent.sdk.context",
        "worker_agent.runtime.replay.inbox",
        "worker_agent.sdk.app",
    )

    def __getattr__(name):
        # Every Python cron run imports this package, so each part of the SDK is loaded only on first use.
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        modules = map(import_module, [module for module, names in _RARE.items() if name in names] or _COMMON)
        return next(getattr(module, name) for module in modules if hasattr(module, name))
