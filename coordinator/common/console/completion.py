"""Parameter types that the shell completes with names fetched from the cluster."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

import click
from click.shell_completion import CompletionItem

from coordinator.common.console.session import Session
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.rpc.admin import NodesClient

COMPLETION_TIMEOUT_S = 0.7
"""Keeps the shell responsive when the cluster is unreachable."""
_PLAIN_WORD = re.compile(r"[\w@%+=:./-]+")
"""Shells may insert a completion without quoting it."""


if TYPE_CHECKING:
    TextType = click.ParamType[str]
    IntegerType = click.ParamType[int]
else:
    # ParamType is not generic in all supported versions of click.
    TextType = IntegerType = click.ParamType


class ClusterName(TextType):
    """A parameter whose completions come from the cluster."""

    def __init__(self, name: str, fetch: Callable[[Session], Iterable[str]]) -> None:
        self.name = name
        self._fetch = fetch

    def shell_complete(
        self, context: click.Context, parameter: click.Parameter, incomplete: str
    ) -> list[CompletionItem]:
        root = context.find_root()
        session = Session(
            root.params.get("config"),
            tuple(root.params.get("address") or ()),
            timeout_s=COMPLETION_TIMEOUT_S,
            certificate_directory=root.params.get("certificate_directory"),
            identity_name=root.params.get("identity_name") or "",
        )
        # An error message would corrupt the command line being typed.
        with contextlib.suppress(CoordinatorError, OSError), contextlib.closing(session):
            names = filter(_PLAIN_WORD.fullmatch, self._fetch(session))
            return [CompletionItem(name) for name in names if name.startswith(incomplete)]
        return []


NODE = ClusterName("node", lambda session: [view.node.id for view in session.client(NodesClient).list().nodes])
