"""Find the variables that a step's function captures, which a replay cannot compare. Pure.

Only their names are read, and never their values.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from types import FunctionType


def describe_capture(values: Iterable[object], context_name: str) -> str:
    """Return a message that names the captured variables of the first closure in `values`, or "" if there is none.

    Args:
        values: A step's function and its arguments.
        context_name: The name of the handler's `ctx` parameter, which a function may capture.
    """
    for value in values:
        function = value
        while isinstance(function, partial):
            function = function.func
        if not isinstance(function, FunctionType) or not function.__closure__:
            continue
        # A decorator's variables, such as a rate limiter's, are its own business.
        function = inspect.unwrap(function)
        if not isinstance(function, FunctionType):
            continue
        code = function.__code__
        harmless = ("ctx", context_name, code.co_name, "__class__")  # The last two come from recursion and `super()`.
        names = [repr(name) for name in code.co_freevars if name not in harmless]
        if names:
            return (
                f"the function {code.co_name} at {Path(code.co_filename).name}:{code.co_firstlineno} captures "
                f"{', '.join(names)}, which a replay of its step cannot compare; pass what it needs as arguments, or "
                "declare that with Step(name, inputs=[...]), which may be empty"
            )
    return ""
