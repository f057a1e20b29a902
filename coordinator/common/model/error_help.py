"""Point a developer to an error's cause and remedy in the documentation. End users never get these links."""

PAGE = "tools/docs/reference/errors.md"

# General errors such as InvalidRequest are left out, because only their message can name the remedy.
LINKED = frozenset(
    """
    BackendUnavailable CorruptData ErasureIncomplete Expired Forbidden IndefiniteError InvalidArguments InvalidSchedule
    ModelError NoLeader NonDeterministic NotLeader NotPrimary OutcomeUnknown Overloaded PayloadTooLarge QueueFull
    QuotaExceeded QuotaTooSmall ResidentError SandboxEnded StaleRead StepTimeout TaskCancelled TaskExpired TaskFailed
    TaskFinished TaskNotFound ThreadChanged TimedOut TooFewReplicas TooManySchedules TooManySignals Unauthenticated
    UnknownTask Unreachable UrlRefused UserErased UserSuspended VersionConflict WaitCycle WorkerUnreachable
    TooBusy WorkspaceTooLarge WouldMissDeadline
    """.split()
)


def help_note(error: BaseException) -> str:
    """Return the text to add to an error's message, or "" if the error has no link."""
    for kind in type(error).__mro__:
        if kind.__name__ in LINKED and kind.__module__.startswith(("coordinator.", "worker_agent.")):
            return f" (see {PAGE}#{kind.__name__.lower()})"
    return ""
