"""Piggyback clock readings (clocks.py) on Raft messages."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from pysyncobj.node import Node

from coordinator.core.raft.protocol.clocks import Clocks
from coordinator.core.raft.protocol.engine import Links, now_s
from coordinator.core.raft.transport.frames import Message

STAMPED = frozenset({"append_entries", "next_node_idx", "request_vote", "response_vote", "pre_vote", "pre_vote_answer"})
GOSSIP_ALL = frozenset({"pre_vote", "pre_vote_answer"})
"""Message types that always gossip all known clocks, because a candidate needs them before it campaigns."""


class ClockedLinks:
    """Wraps `Links` to attach and extract clock readings. Everything else is delegated."""

    def __init__(self, links: Links, clocks: Clocks) -> None:
        self._links = links
        self.clocks = clocks
        self.self_id = links.self_id
        self.nodes = links.nodes

    @property
    def on_unsent(self) -> Callable[[Node, Message], None]:
        """Callback for messages that could not be sent."""
        return self._links.on_unsent

    @on_unsent.setter
    def on_unsent(self, callback: Callable[[Node, Message], None]) -> None:
        self._links.on_unsent = callback

    def send(self, node: Node, message: Message) -> bool:
        """Send a message, attaching a clock reading if its type carries one."""
        if message["type"] in STAMPED:
            gossip_all = message["type"] in GOSSIP_ALL
            message["clock"] = self.clocks.stamp(str(node.id), now_s(), gossip_all=gossip_all)
        return self._links.send(node, message)

    def setOnMessageReceivedCallback(self, callback: Callable[[Node, Message], object]) -> None:
        """Register a message handler, which runs after the clock reading is extracted."""

        def on_message(node: Node, message: Message) -> None:
            reading = message.pop("clock", None)
            if reading is not None:
                self.clocks.receive(str(node.id), reading, now_s())
            callback(node, message)

        self._links.setOnMessageReceivedCallback(on_message)

    def setOnNodeConnectedCallback(self, callback: Callable[[Node], object]) -> None:
        """Register a connection handler. Timestamps from an earlier connection are never echoed."""

        def connected(node: Node) -> None:
            self.clocks.connected(str(node.id))
            callback(node)

        self._links.setOnNodeConnectedCallback(connected)

    def is_congested(self, node: Node) -> bool:
        return self._links.is_congested(node)

    def disk_of(self, id: str) -> str:
        return self._links.disk_of(id)

    def election_timeout_s_min(self, id: str) -> float:
        return self._links.election_timeout_s_min(id)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._links, name)
