"""The packages above `sdk` reach a `ctx` only through its public methods, `Adapter` and `Internals`.

Ruff's SLF001 cannot check this, because the adapters must use private members of their frameworks.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

import worker_agent

ROOT = Path(worker_agent.__file__).parent
MODULES_OF_CTX = ("context.py", "threads.py", "browser.py")


def private_attributes(path: Path) -> Iterator[tuple[ast.Attribute, bool]]:
    """Yield each use of a private attribute in a file, and whether it is one of `self`."""
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Attribute) and node.attr.startswith("_") and not node.attr.startswith("__"):
            yield node, isinstance(node.value, ast.Name) and node.value.id == "self"


def test_no_other_package_uses_a_private_member_of_ctx() -> None:
    uses_in_sdk = [use for name in MODULES_OF_CTX for use in private_attributes(ROOT / "sdk" / name)]
    members = {node.attr for node, is_own in uses_in_sdk if is_own}
    assert {"_runtime", "_replay", "_submitter", "_status"} <= members

    packages = ("channels", "connections", "examples", "handler", "integrations", "rehearsal", "residents", "testing")
    found = [
        f"{path.relative_to(ROOT)}:{node.lineno}: {ast.unparse(node)}"
        for package in packages
        for path in (ROOT / package).rglob("*.py")
        for node, is_own in private_attributes(path)
        if node.attr in members and not is_own
    ]
    assert not found, "use worker_agent.sdk.internals.Internals"
