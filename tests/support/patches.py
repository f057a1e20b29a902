"""Find the assignments that may patch a library.

Source code does not say whose object a variable holds. So this finds an assignment to anything imported from a library,
and one that gives any other object a function or a special attribute.
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator
from typing import NamedTuple

_SETTERS = ("setattr", "patch.object", "_wrap_method")
_NOT_LIBRARIES = {"coordinator", "worker_agent", *sys.stdlib_module_names}


class Assignment(NamedTuple):
    owner: ast.expr
    name: str
    value: ast.expr


def find_patches(source: str, callbacks: frozenset[str] = frozenset()) -> Iterator[str]:
    """Yield the targets, such as "resource.create". A name that is computed is given as "*".

    Args:
        callbacks: Our own attributes that are meant to be given a lambda or a partial.
    """
    nodes = list(ast.walk(ast.parse(source)))
    packages = dict(_imports(nodes))
    methods = {each for node in nodes if isinstance(node, ast.ClassDef) for each in node.body}
    definitions = [each for each in nodes if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)]
    functions = {each.name for each in definitions if each not in methods}
    for owner, name, value in _assignments(nodes):
        target = f"{ast.unparse(owner)}.{name}"
        package = None if target.startswith("sys.modules[") else packages.get(target.partition(".")[0])
        if package in _NOT_LIBRARIES or target == f"self.{name}":
            continue
        match value:
            case ast.Name(id=variable):
                is_function = variable in functions
            case ast.Lambda() | ast.Call(func=ast.Name(id="partial" | "partialmethod")):
                is_function = name not in callbacks
            case ast.Call(func=ast.Name(id=called)):
                is_function = any(_returns_function(each) for each in definitions if each.name == called)
            case _:
                is_function = False
        if package or is_function or name.startswith("__"):
            yield target


def _returns_function(definition: ast.FunctionDef | ast.AsyncFunctionDef) -> bool:
    inner = {each.name for each in definition.body if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)}
    return ast.unparse(definition.body[-1]).removeprefix("return ") in inner


def _imports(nodes: list[ast.AST]) -> Iterator[tuple[str, str]]:
    """Yield each imported name with its top-level package."""
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom):
            for each in node.names:
                module = getattr(node, "module", None) or each.name
                yield (each.asname or each.name).partition(".")[0], module.partition(".")[0]


def _assignments(nodes: list[ast.AST]) -> Iterator[Assignment]:
    for node in nodes:
        match node:
            case ast.Assign(targets=targets, value=value):
                for target in targets:
                    match target:
                        case ast.Attribute(value=owner, attr=name):
                            yield Assignment(owner, name, value)
                        case ast.Subscript(value=ast.Call(func=ast.Name(id="vars"), args=[owner]), slice=key):
                            yield Assignment(owner, _name(key), value)
            case ast.Call(func=function, args=[owner, key, value]) if ast.unparse(function) in _SETTERS:
                yield Assignment(owner, _name(key), value)


def _name(key: ast.expr) -> str:
    return str(key.value) if isinstance(key, ast.Constant) else "*"
