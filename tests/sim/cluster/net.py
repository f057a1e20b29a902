"""The network of the simulated cluster: the worker streams of replica/net.py, plus session streams.

A session stream connects a worker to a master. Each direction is ordered and delayed, and may be blocked by a hole in
which messages wait. The stream ends with the process at either end. A close arrives after all earlier messages. A
machine that loses power sends no close, so its peer can only time out.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from tests.sim.replica.net import Item, Net, Stream

if TYPE_CHECKING:
    from tests.sim.cluster.world import WorkerSide, World


class SessionStream:
    """One session stream. An end that is not in `open_at` neither sends nor receives."""

    def __init__(self, net: ClusterNet, worker: str, master: str, deliver: Callable[[Any], None]) -> None:
        self.worker = worker
        self.master = master
        self.open_at = {worker, master}
        self._deliver = deliver
        self._net = net
        self._peer = {worker: master, master: worker}
        self._due_s = {worker: 0.0, master: 0.0}
        self._waiting: dict[str, list[Any]] = {worker: [], master: []}
        self._is_broken = False

    def send(self, sender: str, item: Any) -> None:
        """Send an item, or None to close. It arrives after all earlier items in this direction."""
        if sender not in self.open_at:
            return
        if item is None:
            self.open_at.discard(sender)
        self._send(sender, item)

    def close(self, sender: str) -> None:
        """Close one end."""
        self.send(sender, None)

    def _send(self, sender: str, item: Any) -> None:
        receiver = self._peer[sender]
        if (sender, receiver) in self._net.holes:
            self._waiting[sender].append(item)
            return
        cluster = self._net.cluster
        sent_s = cluster.masters[sender].time_s() if sender == self.master else cluster.now_s
        delay_s = self._net.delay_s() + self._net.extra_s(sender, receiver)
        self._due_s[sender] = due_s = max(sent_s + delay_s, self._due_s[sender])
        cluster.at(due_s, lambda: self._arrive(sender, receiver, item))

    def go_on(self, sender: str) -> None:
        """Send the items that waited in a hole."""
        items, self._waiting[sender] = self._waiting[sender], []
        for item in items:
            self._send(sender, item)

    def vanish(self, end: str) -> None:
        """Remove one end without notifying the peer."""
        self.open_at.discard(end)

    def break_off(self) -> None:
        """Break the stream, lose its messages in flight, and notify both ends."""
        self._is_broken = True
        for end in sorted(self.open_at):
            self._net.cluster.after(self._net.delay_s(), lambda end=end: self._tell(end, None))  # type: ignore[misc]

    def _arrive(self, sender: str, receiver: str, item: Any) -> None:
        if receiver not in self.open_at or self._is_broken:
            return
        is_there = self._net.cluster.is_there(receiver)
        if is_there is None:
            return
        if is_there:
            self._tell(receiver, item)
        else:
            # A machine without a running process responds with a reset.
            self.open_at.discard(receiver)
            self._net.cluster.after(self._net.delay_s(), lambda: self._tell(sender, None))

    def _tell(self, end: str, item: Any) -> None:
        cluster = self._net.cluster
        if end not in self.open_at:
            return
        if end == self.master:
            cluster.masters[end].enqueue(lambda master: cluster.lead_of(master).take(self, item))
        else:
            cluster.workers.workers[end].enqueue(lambda _: self._deliver(item))


class ClusterNet(Net):
    """Adds session streams, and holes between workers and masters."""

    def __init__(self, side: WorkerSide, cluster: World, rng: random.Random) -> None:
        super().__init__(side, rng)
        self.cluster = cluster
        self.sessions: list[SessionStream] = []
        self.admits: Callable[[Stream, str, Item], bool] = lambda stream, sender, message: True
        """Decides whether a replication message is sent."""
        self._wanted: dict[str, tuple[str, ...]] = {}
        """The peers that each worker wants a stream to: those that share a shard with it."""

    def follow(self, opener: str, wanted: tuple[str, ...]) -> None:
        """Open and close a worker's streams to match `wanted`, like Replication.follow."""
        before, self._wanted[opener] = self._wanted.get(opener, ()), wanted
        for other in before:
            stream = self.streams.get((opener, other))
            if other not in wanted and stream is not None:
                self.drop(stream)
        for other in wanted:
            if other not in before:
                self.dial(opener, other)

    def dial(self, opener: str, other: str) -> None:
        if other in self._wanted.get(opener, ()):
            super().dial(opener, other)

    def open_session(self, worker: str, master: str, deliver: Callable[[Any], None]) -> SessionStream:
        """Dial a master. `deliver` receives its messages on the worker's event loop."""
        self.sessions = [stream for stream in self.sessions if stream.open_at]
        stream = SessionStream(self, worker, master, deliver)
        self.sessions.append(stream)
        stream.send(worker, b"dial")
        return stream

    def end_sessions_of(self, name: str, *, is_silent: bool) -> None:
        """End the sessions of a dead process. If `is_silent`, its peers are not notified."""
        for stream in self.sessions:
            if name in (stream.worker, stream.master):
                if is_silent:
                    stream.vanish(name)
                else:
                    stream.close(name)

    def close_holes(self, directions: set[tuple[str, str]]) -> None:
        closed = self.holes & directions
        super().close_holes(directions)
        for stream in self.sessions:
            for sender, receiver in ((stream.worker, stream.master), (stream.master, stream.worker)):
                if (sender, receiver) in closed:
                    stream.go_on(sender)
