"""The replicated policy, and the configuration that results from it.

The command stores the text without reading it, because releases that accept different options must not diverge.
"""

from __future__ import annotations

from copy import copy
from dataclasses import dataclass
from functools import cached_property

from coordinator.api.v1.policy_pb2 import AppliedPolicy
from coordinator.common.config.diagnostics import Report
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.core.machine.draft import Draft
from coordinator.core.machine.feature import MachinePart
from coordinator.core.machine.state import RowChanged, State
from coordinator.core.machine.table import Table
from coordinator.features.policy.model import APPLIED_SOURCE, Policy, read_applied

_ONLY_KEY = ""


@dataclass(frozen=True)
class StoredPolicy:
    """The table's only row, which is decoded on first use."""

    message: AppliedPolicy

    @cached_property
    def policy(self) -> Policy:
        """The applied tables."""
        return read_applied(self.message, Report())

    @cached_property
    def problems(self) -> list[str]:
        """The options that another release accepted, and that this one ignores."""
        report = Report(APPLIED_SOURCE)
        read_applied(self.message, report)
        return report.problems()


class PolicyChanged(RowChanged[StoredPolicy]):
    """A policy was applied."""


POLICY = Table[str, StoredPolicy](
    "applied_policy",
    key=lambda row: _ONLY_KEY,
    to_proto=lambda row: row.message,
    from_proto=lambda message: StoredPolicy(copy(message)),
    changed=PolicyChanged,
)
_NOTHING_APPLIED = StoredPolicy(AppliedPolicy())


def stored_policy(source: State | Draft) -> StoredPolicy:
    """Return what has been applied, which may be nothing."""
    return POLICY.of(source).get(_ONLY_KEY, _NOTHING_APPLIED)


def effective_config(config: ClusterConfig, state: State) -> ClusterConfig:
    """Return a master's configuration with the applied tables. Read `scaling` and the backups' schedule from this."""
    return stored_policy(state).policy.override(config) if POLICY.of(state) else config


def _set_policy(draft: Draft, command: AppliedPolicy) -> None:
    if command.revision != stored_policy(draft).message.revision + 1:
        message = "another configuration was applied meanwhile; see `clusterctl config show`, and apply yours again"
        raise Refused(RefusalReason.STALE, message)
    POLICY.put(draft, StoredPolicy(copy(command)))
    draft.record("config", "policy", f"applied revision {command.revision} of the configuration")


PART = MachinePart(handlers={1: {"set_policy": _set_policy}}, tables=[POLICY])
