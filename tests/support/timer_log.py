"""A sitecustomize.py that writes a line to standard error for each timer that fires, naming the code that set it."""

import os
import sys
import traceback
from collections.abc import Callable
from typing import Any

import uvloop


class Loop(uvloop.Loop):
    """uvloop implements `call_at` with `call_later`."""

    def call_later(self, delay: float, callback: Callable[..., object], *args: Any, **options: Any) -> Any:  # type: ignore[override]
        name = "library"
        for frame, _ in traceback.walk_stack(sys._getframe()):
            module = frame.f_globals["__name__"]
            if module.startswith(("coordinator.", "worker_agent.")) and not module.endswith(".ticks"):
                name = frame.f_code.co_qualname
                break

        def fire() -> None:
            os.write(2, f"timer fired: {name} in {os.getpid()}\n".encode())
            callback(*args)

        return super().call_later(delay, fire, **options)


vars(uvloop)["Loop"] = Loop
