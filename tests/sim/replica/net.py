"""Streams between simulated workers. They are ordered and delayed, and lose messages only with the connection.

Each worker opens a stream to every other worker. A hole blocks one direction: messages wait until it closes, or are
lost with the stream. Different streams are unordered.
"""

from __future__ import annotations

import random
from typing import TYPE_CHECKING

from coordinator.api.v1 import replication_pb2

if TYPE_CHECKING:
    from tests.sim.replica.world import World

REDIAL_S = 0.08
SILENCE_S_MAX = 1.2
"""The opener drops a stream after one direction has been silent for this long."""
Item = replication_pb2.ShardMessage


class Stream:
    """One stream, which carries the opener's requests and the other end's responses."""

    def __init__(self, net: Net, opener: str, other: str) -> None:
        self.opener, self.other = opener, other
        self._net = net
        self.is_open = True
        self._due_s = {opener: 0.0, other: 0.0}
        self._waiting: dict[str, list[Item]] = {opener: [], other: []}

    def send(self, sender: str, item: Item) -> None:
        """Send a message. It arrives after all earlier messages in this direction."""
        receiver = self.other if sender == self.opener else self.opener
        if (sender, receiver) in self._net.holes:
            self._waiting[sender].append(item)
            return
        world = self._net.world
        delay_s = self._net.delay_s() + self._net.extra_s(sender, receiver)
        due_s = max(world.now_s + delay_s, self._due_s[sender])
        self._due_s[sender] = due_s
        world.at(due_s, lambda: self._arrive(sender, receiver, item))

    def _arrive(self, sender: str, receiver: str, item: Item) -> None:
        if self.is_open:
            is_response = sender == self.other
            self._net.world.workers[receiver].enqueue(lambda worker: worker.take(self, sender, item, is_response))

    def go_on(self, sender: str) -> None:
        """Send the messages that waited in a hole."""
        items, self._waiting[sender] = self._waiting[sender], []
        for item in items:
            self.send(sender, item)


class Net:
    """All streams and holes between workers."""

    def __init__(self, world: World, rng: random.Random) -> None:
        self.world = world
        self._rng = rng
        self.holes: set[tuple[str, str]] = set()
        self.delay_s_max = 0.004
        self.slow_links_s: dict[str, float] = {}
        """By worker, the delay that its link adds to each message."""
        self.streams: dict[tuple[str, str], Stream] = {}

    def delay_s(self) -> float:
        """Return a random packet delay. Most are short."""
        return 0.000_1 + self.delay_s_max * self._rng.random() ** 3

    def extra_s(self, sender: str, receiver: str) -> float:
        """Return the delay that slow links add between two nodes."""
        return self.slow_links_s.get(sender, 0.0) + self.slow_links_s.get(receiver, 0.0)

    def dial(self, opener: str, other: str) -> None:
        """Open a stream, retrying until the peer is reachable."""
        workers = self.world.workers
        if (opener, other) in self.streams or not workers[opener].is_up:
            return
        if workers[other].is_up and not self.holes & {(opener, other), (other, opener)}:
            stream = self.streams[opener, other] = Stream(self, opener, other)
            workers[opener].enqueue(lambda worker: worker.connected(stream))
        else:
            self.world.after(REDIAL_S, lambda: self.dial(opener, other))

    def drop(self, stream: Stream, *, after_s: float = 0.0) -> None:
        """End a stream and lose its messages in flight. The opener is notified and redials."""
        if not stream.is_open:
            return
        stream.is_open = False
        key = (stream.opener, stream.other)

        def tell() -> None:
            if self.streams.get(key) is stream:
                del self.streams[key]
                self.world.workers[stream.opener].enqueue(lambda worker: worker.disconnected(stream))
                self.world.after(REDIAL_S, lambda: self.dial(*key))

        self.world.after(after_s + self.delay_s(), tell)

    def drop_of(self, name: str, *, is_silent: bool) -> None:
        """End the streams of a dead process. If `is_silent`, its peers notice only after a timeout."""
        for stream in list(self.streams.values()):
            if name == stream.opener:
                stream.is_open = False
                del self.streams[stream.opener, stream.other]
            elif name == stream.other:
                self.drop(stream, after_s=SILENCE_S_MAX if is_silent else 0.0)

    def open_holes(self, directions: set[tuple[str, str]], seconds: float) -> None:
        """Block these directions for `seconds`, and drop the streams that stay silent for too long."""
        self.holes |= directions
        concerned = [
            stream
            for stream in self.streams.values()
            if {(stream.opener, stream.other), (stream.other, stream.opener)} & directions
        ]
        if seconds > SILENCE_S_MAX:
            for stream in concerned:
                self.world.after(SILENCE_S_MAX, lambda stream=stream: self.drop(stream))  # type: ignore[misc]
        self.world.after(seconds, lambda: self.close_holes(directions))

    def close_holes(self, directions: set[tuple[str, str]]) -> None:
        """Unblock these directions."""
        closed = self.holes & directions
        self.holes -= directions
        for stream in list(self.streams.values()):
            for sender, receiver in ((stream.opener, stream.other), (stream.other, stream.opener)):
                if (sender, receiver) in closed:
                    stream.go_on(sender)
