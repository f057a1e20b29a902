"""Describe the attributes of all loaded modules. As a script, do so after loading those of a result on stdin."""

import importlib
import json
import sys
import warnings
from contextlib import suppress
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType

OURS = ("__main__", "__mp_main__", "coordinator", "tests", "worker_agent")


def describe_modules() -> dict[str, dict[str, str]]:
    """Return, for each module that is not ours, where its attributes and those of its classes come from."""
    modules: dict[str, dict[str, str]] = {}
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] in OURS or not issubclass(type(module), ModuleType):
            continue
        found = modules[name] = {}
        for attribute, value in list(vars(module).items()):
            found[attribute] = _origin(value)
            if issubclass(type(value), type):
                owner = f"{value.__module__}:{value.__qualname__}"  # Once, although many modules import it.
                modules[owner] = {member: _origin(each) for member, each in list(vars(value).items())}
    return modules


def _origin(value: object) -> str:
    """Return a text that is the same in every process, or "" for a library's plain data."""
    kind = type(value)
    if kind in (classmethod, staticmethod, MethodType):
        return _origin(value.__func__)  # type: ignore[attr-defined]
    if type(value) is property:
        return f"property {_origin(value.fget)} {_origin(value.fset)}"
    if type(value) is FunctionType:  # `wraps` copies the name, but not the code.
        return f"{value.__code__.co_filename.rpartition('/')[2]}:{value.__code__.co_qualname}"
    if kind is BuiltinFunctionType or issubclass(kind, type):
        return f"{value.__module__}:{value.__qualname__}"  # type: ignore[attr-defined]
    is_ours = str(kind.__module__).partition(".")[0] in OURS
    return f"{kind.__module__}:{kind.__qualname__}()" if is_ours or callable(value) else ""


if __name__ == "__main__":
    warnings.simplefilter("ignore")
    for module_name, names in json.load(sys.stdin).items():
        with suppress(ImportError):  # Another module creates it.
            imported = importlib.import_module(module_name)
            for each in names:
                getattr(imported, each, None)  # Some are created on first use.
    json.dump(describe_modules(), sys.stdout)
