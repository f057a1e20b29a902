"""Import an app, and say where its code failed."""

from __future__ import annotations

import importlib.util
import os
import sys
import sysconfig
import traceback
from collections.abc import Callable
from operator import attrgetter
from typing import TypeGuard

from coordinator.common.model.error_help import help_note
from coordinator.common.model.errors import ConfigError
from coordinator.common.model.extras import install_advice
from coordinator.common.runtime.sources import RELEASE_VARIABLE
from worker_agent.handler.runner import describe_error
from worker_agent.runtime.app_code import FRAMEWORK_PATHS
from worker_agent.runtime.locations import app_frames
from worker_agent.sdk.app import App

_CALLERS = (*FRAMEWORK_PATHS, *(os.path.join(sysconfig.get_path("stdlib"), name) for name in ("asyncio", "concurrent")))
_EXTRAS = {
    "agents": "openai-agents",
    "deepagents": "deepagents",
    "langchain_core": "langgraph",
    "langgraph": "langgraph",
    "mcp": "mcp",
    "openai": "llm",
    "playwright": "browser",
    "pydantic_ai": "pydantic-ai",
    "standardwebhooks": "webhooks",
    "twilio": "webhooks",
}
"""The extra that installs each top-level module, for the advice given when the module is missing.

An app usually imports its agent framework before the adapter whose own error would name the extra.
"""


def add_app_directory(target: str) -> None:
    """Put the app's release first on the import path.

    Without one, add the working directory, unless the app is installed or on PYTHONPATH. Tools write there.
    """
    if RELEASE_VARIABLE in os.environ:
        sys.path.insert(0, os.environ[RELEASE_VARIABLE])
        return
    top = target.partition(":")[0].partition(".")[0]
    if top == "worker_agent":  # An example is part of the running package, also when it is started in a checkout.
        return
    spec = importlib.util.find_spec(top) if top.isidentifier() else None
    origin = spec and spec.origin
    if not origin or (origin.startswith(sysconfig.get_path("stdlib")) and "-packages" not in origin):
        sys.path.insert(0, os.getcwd())
    elif not origin.startswith(os.getcwd() + os.sep) and any(map(os.path.exists, (f"{top}.py", f"{top}/__init__.py"))):
        sys.stderr.write(f"importing {origin}, and not {top} from the working directory\n")


def skip_breakpoints(advice: Callable[[], str]) -> None:
    """Make `breakpoint()` print advice and continue, unless PYTHONBREAKPOINT chooses a debugger."""

    def skip(*_: object, **__: object) -> None:
        caller = sys._getframe(1)
        sys.stderr.write(f"{caller.f_code.co_filename}:{caller.f_lineno}: breakpoint() skipped: {advice()}\n")

    if not os.environ.get("PYTHONBREAKPOINT"):
        sys.breakpointhook = skip


def load_app(target: str) -> App:
    """Import "module:attribute". Raises ConfigError, which names the file and line if the app's code failed."""
    module, _, attribute = target.partition(":")
    if not module or not attribute:
        raise ConfigError([f"invalid app {target!r}; use MODULE:APP, such as my_agent:app for `app` in my_agent.py"])
    try:
        app = attrgetter(attribute)(importlib.import_module(module))
        if not isinstance(app, App):
            raise TypeError(f"{attribute} is a {type(app).__name__}; name an instance of worker_agent.App")
        if not app.pools():
            raise ValueError("the app has no tasks; declare one with @app.task")
    except (Exception, SystemExit) as error:
        reason = locate_error(error)
        if isinstance(error, ModuleNotFoundError) and f"{module}.".startswith(f"{error.name}."):
            reason = f"no module named {module!r}; deploy or install it, set PYTHONPATH, or start in its directory"
        elif isinstance(error, ModuleNotFoundError) and error.name in _EXTRAS:
            reason += f"; {install_advice(_EXTRAS[error.name])}"
        raise ConfigError([f"cannot load app {target}: {reason}"]) from None
    return app


def locate_error(error: BaseException) -> str:
    """Describe an exception with its innermost file and line, preferring the app's own code to installed packages."""
    if _has_own_place(error):
        return f"{locate_error_type(error)}: {error.msg}"
    return _place_of(error) + describe_error(error)


def locate_error_type(error: BaseException) -> str:
    """Return the place and type of an exception, without its message, which could contain a secret."""
    return _place_of(error) + type(error).__name__


def _place_of(error: BaseException) -> str:
    if _has_own_place(error):
        return f"{error.filename}:{error.lineno}: "
    frames = app_frames(traceback.extract_tb(error.__traceback__))
    return f"{frames[-1].filename}:{frames[-1].lineno}: " if frames else ""


def _has_own_place(error: BaseException) -> TypeGuard[SyntaxError]:
    """Return whether an exception is a syntax error in a file, which no frame of its traceback shows."""
    return isinstance(error, SyntaxError) and bool(error.filename) and not str(error.filename).startswith("<")


def format_traceback(error: BaseException) -> str:
    """Format an exception, without the frames that lead to the app's code, and with a link to its explanation."""
    report = traceback.TracebackException.from_exception(error, compact=True)
    del report.stack[: next((at for at, each in enumerate(report.stack) if not each.filename.startswith(_CALLERS)), 0)]
    return "".join(report.format()).removesuffix("\n") + help_note(error) + "\n"
