"""Patch a library when the app imports it. Importing them all would slow the start of every process."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Mapping, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

_patches: dict[str, Callable[[Any], None]] = {}
unpatched: set[str] = set()
"""The names of the imported modules that could not be patched, because they lack an attribute that the patch needs."""
_log = logging.getLogger(__name__)


def patch_on_import(patches: Mapping[str, Callable[[Any], None]]) -> None:
    """Call each function with the module of that name, now or once it is imported. A module can have only one."""
    if not _patches:
        sys.meta_path.insert(0, _PatchingFinder())
    _patches.update(patches)
    for name in patches:
        module = sys.modules.get(name)
        if module:
            _apply(name, module)


def _apply(name: str, module: ModuleType) -> None:
    try:
        _patches[name](module)
    except AttributeError as error:
        # The app chooses these libraries' versions, and its import must not fail because of us.
        unpatched.add(name)
        _log.warning(
            "this release of %s is not supported (%s), so calls through it are not metered or checked; "
            "install an earlier one, or a newer checkout of Fleet Coordinator",
            name,
            error,
        )


class _PatchingFinder:
    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in _patches:
            return None
        specs = (finder.find_spec(name, path, target) for finder in sys.meta_path if finder is not self)
        spec = next(filter(None, specs), None)
        if spec:
            loader: Any = spec.loader
            execute = loader.exec_module

            def execute_and_patch(module: ModuleType) -> None:
                execute(module)
                if module.__name__ == name:
                    _apply(name, module)

            loader.exec_module = execute_and_patch
        return spec
