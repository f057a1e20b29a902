"""Find the line of the app's code that a message should name. Nothing but messages may depend on this module."""

from __future__ import annotations

import asyncio
import inspect
import os
import sys
import traceback
from collections.abc import Callable
from traceback import FrameSummary
from types import FrameType
from typing import Any

from worker_agent.runtime.app_code import FRAMEWORK_PATHS, AppCode, handler_package
from worker_agent.runtime.blocking import blocked_thread


def app_frames(stack: list[FrameSummary]) -> list[FrameSummary]:
    """Return the frames of the app's code, or else the first of an installed package, which may be the app."""
    app_code = AppCode(handler_package.get())
    own = [frame for frame in stack if app_code.includes(frame.filename)]
    others = [frame for frame in stack if not frame.filename.startswith(FRAMEWORK_PATHS)]
    return own or [frame for frame in others if "-packages" in frame.filename][:1]


def locate_call(handler_task: asyncio.Task[Any]) -> str:
    """Return the "FILE:LINE" from which the current `ctx` call was made, or "".

    A call may come from a plain handler's thread, or from an asyncio task that runs only a framework's code. So the
    stacks of the handler's task, of that thread and of the current task are searched as if they were one.
    """
    frames = _suspended_frames(handler_task)
    thread_id = blocked_thread.get()
    if thread_id is not None:
        frames += _frames_up_to(sys._current_frames().get(thread_id), outermost=None)
    current_task = asyncio.current_task()
    if current_task:
        outermost = getattr(current_task.get_coro(), "cr_frame", None)
        frames += _frames_up_to(sys._getframe(), outermost)
    stack = [FrameSummary(each.f_code.co_filename, each.f_lineno, "", lookup_line=False, line="") for each in frames]
    return _innermost(stack)


def locate_here() -> str:
    """Return the "FILE:LINE" of the app's code that is running in this thread, or ""."""
    return _innermost(traceback.extract_stack())


def locate_raise(error: BaseException) -> str:
    """Return the "FILE:LINE" at which the app's code raised an exception or let it through, or ""."""
    return _innermost(traceback.extract_tb(error.__traceback__))


def locate_definition(function: Callable[..., Any]) -> str:
    """Return the "FILE:LINE" at which a function is defined, or ""."""
    code = getattr(inspect.unwrap(function), "__code__", None)
    return _format(code.co_filename, code.co_firstlineno) if code else ""


def _suspended_frames(task: asyncio.Task[Any]) -> list[FrameType]:
    """Return the coroutines in which a task waits, outermost first."""
    frames = []
    coroutine: Any = task.get_coro()
    while getattr(coroutine, "cr_frame", None):
        frames.append(coroutine.cr_frame)
        coroutine = coroutine.cr_await
    return frames


def _frames_up_to(frame: FrameType | None, outermost: FrameType | None) -> list[FrameType]:
    """Return a frame and its callers, outermost first."""
    frames = []
    while frame:
        frames.append(frame)
        frame = None if frame is outermost else frame.f_back
    return frames[::-1]


def _innermost(stack: list[FrameSummary]) -> str:
    frames = app_frames(stack)
    return _format(frames[-1].filename, frames[-1].lineno) if frames else ""


def _format(path: str, line: int | None) -> str:
    """Return "FILE:LINE", with the file relative to its `sys.path` directory, which differs between machines."""
    directories = [os.path.join(os.path.abspath(each), "") for each in sys.path]
    directory = max((each for each in directories if path.startswith(each)), key=len, default="")
    return f"{path.removeprefix(directory)}:{line}"
