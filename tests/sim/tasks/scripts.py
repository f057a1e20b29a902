"""The app of the simulation, and random programs for its handlers. instance.py gives the operations their meaning."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from random import Random
from typing import Any

from coordinator.api.v1 import catalog_pb2
from coordinator.api.v1.catalog_pb2 import Catalog, PipelineDefinition, PipelineStage, TaskDefinition

POOL = "default"
SERIAL = ("chat", "turn")
"""Only a chat takes messages, and only a turn waits for signals."""
CATALOG = Catalog(
    pools=[POOL],
    tasks={
        name: TaskDefinition(name=name, pool=POOL, serial=name in SERIAL, cross_user=True, attempts_max=1000)
        for name in ("work", *SERIAL)
    },
    pipelines={"pipe": PipelineDefinition(name="pipe", stages=[PipelineStage(task="work", buffer=50)] * 2)},
)
# For threads.py.
CATALOG.tasks["talk"].CopyFrom(
    TaskDefinition(name="talk", pool=POOL, serial=True, is_serial_in_thread=True, attempts_max=1000)
)
CATALOG.tasks["summaries.talk"].CopyFrom(
    TaskDefinition(
        name="summaries.talk", pool=POOL, attempts_max=1000, traits=catalog_pb2.TaskTraits(summarizes_threads=True)
    )
)
ERASED = "eve"
USERS = ("ann", "bob", "cy", "dee", ERASED)
SIGNALS = 3
"""How many a script that listens gets."""


@dataclass
class Script:
    """A submission, and what its handler does."""

    label: int
    name: str
    user: str
    operations: list[tuple[str, Any]] = field(default_factory=list)
    priority: catalog_pb2.TaskPriority.ValueType = catalog_pb2.TASK_PRIORITY_P2
    delay_s: float = 0
    deadline_s: float = 0
    interrupts: bool = False
    is_cancelled: bool = False
    """Its caller cancels it, or an ancestor from which it is not detached."""
    is_detached: bool = False
    is_fragile: bool = False
    """An erasure may take away whatever should signal or cancel it."""

    @property
    def arguments(self) -> str:
        """Some are too long to stay in the task's row."""
        return json.dumps({"label": self.label, "padding": " " * 600 * (self.label % 7 == 0)})

    def has(self, kind: str) -> bool:
        return any(each == kind for each, _ in self.operations)


class Scripts(list[Script]):
    """All scripts, by label."""

    chats = 3
    """How many in relation to four other scripts. Messages are taken and given back only in a busy line."""

    def of(self, arguments: str) -> Script:
        return self[int(json.loads(arguments)["label"])]

    def add(self, name: str, user: str, *operations: tuple[str, Any], **options: Any) -> Script:
        self.append(script := Script(len(self), name, user, list(operations), **options))
        return script

    def generate(self, rng: Random, user: str, parent: Script | None = None, depth: int = 0) -> Script:
        """Return a random script. From depth 2 on, it involves no other task."""
        name = rng.choice(("work", "work", "pipe", *(["turn"] + ["chat"] * self.chats if user else ())))
        script = self.add(name, user, priority=rng.choice((1, 3, 3, 5, 7)), is_detached=rng.random() < 0.2)
        script.is_fragile = user == ERASED or bool(parent and parent.is_fragile)
        script.is_cancelled = parent.is_cancelled and not script.is_detached if parent else rng.random() < 0.15
        is_simple, add = depth >= 2 or name == "pipe", script.operations.append
        if not parent:
            script.interrupts = name == "chat" and rng.random() < 0.3
            script.delay_s = rng.choice((0.1, 4)) if rng.random() < 0.1 else 0
            if rng.random() < 0.12:
                script.deadline_s, is_simple = script.delay_s + rng.choice((0.3, 3, 20)), True
        kinds = ["step", "step", "step", "count", "append", "commit", "sleep", "fail"] + ["take"] * 4 * (name == "chat")
        kinds += [rng.choice(("outage", "pause"))]
        kinds += [] if is_simple else ["call", "call", "submit", "later", "schedule"]
        add(("append", None))  # So that the user's log shows the order of first commits.
        for kind in rng.choices(kinds, k=rng.randint(1, 5)):
            if kind in ("call", "submit", "later"):
                child = self.generate(rng, rng.choice((user, user, rng.choice(USERS), "")), script, depth + 1)
                add((kind, child))
            elif kind == "schedule":
                run = self.add("work", user, ("count", None), ("step", rng.choice((0.01, 5.0))), ("unschedule", None))
                add((kind, (run, rng.random() < 0.5)))
            else:
                add((kind, rng.choice((0.01, 0.05, 0.3, 2.0) if kind == "step" else (0.05, 1.0, 7.0))))
        if name in ("work", "turn") and not is_simple:
            if script.is_cancelled and rng.random() < 0.7:
                add(("hang", None))
            elif rng.random() < 0.6 and not parent:
                for number in range(SIGNALS):
                    script.operations += [("listen", number), (rng.choice(("count", "step")), 0.05)]
            elif rng.random() < 0.2:
                listener = self.add("work", rng.choice(USERS), *(("listen", each) for each in range(SIGNALS)))
                listener.is_fragile = True if script.is_cancelled else script.is_fragile or listener.user == ERASED
                listener.is_cancelled = script.is_cancelled
                add(("tell", listener))
        if not script.is_cancelled and rng.random() < 0.05:
            add(("reject", None))
        return script
