"""LangGraph's serializer in its strict mode.

By default it imports and calls whatever the stored bytes name, and a user's state can come from an imported file. In
strict mode it builds only listed classes, and returns the fields of any other as a dictionary. Here that is an error.
"""

from __future__ import annotations

import site
import sys
import sysconfig
from collections.abc import Iterable
from dataclasses import is_dataclass
from enum import Enum
from functools import cache
from importlib.metadata import distributions
from typing import Any

from langgraph.checkpoint.serde.base import SerializerProtocol
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer, _create_msgpack_ext_hook

from coordinator.common.model.errors import InvalidRequest
from worker_agent.errors import PermanentError
from worker_agent.integrations.langgraph.stored_objects import pack_with_leftovers, wrap_reader
from worker_agent.runtime.app_code import handler_package

_DATA_MODULES = (
    *(f"langchain_core.{name}." for name in ("agents", "documents", "messages", "outputs", "prompt_values")),
    *(f"{name}.types." for name in ("anthropic", "langgraph", "openai", "pydantic")),
)
"""The prefixes of the library modules whose classes may be deserialized, because they only hold data.

The constructors of other libraries' models may download and run code.
"""
_LIBRARY_DIRECTORIES = (sysconfig.get_path("stdlib"), *site.getsitepackages(), site.getusersitepackages())
_OWN_MODULES = (
    "worker_agent.sdk.",
    "worker_agent.runtime.",
    "worker_agent.common.",
    "worker_agent.base.",
    "worker_agent.integrations.",
    "coordinator.",
)


class StrictSerializer(JsonPlusSerializer):
    """A serializer that loads only LangGraph's safe types, the `allowed` classes, and the app's own data classes."""

    def __init__(self, allowed: Iterable[tuple[str, ...]] = ()) -> None:
        super().__init__(allowed_msgpack_modules=list(allowed))

    def dumps_typed(self, obj: Any) -> tuple[str, bytes]:
        """Return a value's format and bytes."""
        data = pack_with_leftovers(obj)
        return ("msgpack", data) if data else super().dumps_typed(obj)

    def loads_typed(self, data: tuple[str, bytes]) -> Any:
        """Return a stored value. Raises PermanentError if it names anything that is not allowed."""
        format_name, _ = data
        if format_name not in ("null", "bytes", "bytearray", "msgpack"):
            raise PermanentError(f"the thread holds a value in the format {format_name!r:.40}, which is never written")
        allowed: Any = _Allowlist(_listed(self))
        hook = wrap_reader(_create_msgpack_ext_hook(allowed), _names_app_class)
        value = JsonPlusSerializer(__unpack_ext_hook__=hook).loads_typed(data)
        if allowed.refused:
            raise PermanentError(
                f"the thread holds a {allowed.refused!r:.200}, which is not an imported data class of the app; if you "
                "trust it, name it in the state's schema (unless it is a named tuple), or compile the graph with "
                "InMemorySaver(serde=JsonPlusSerializer(allowed_msgpack_modules=[THE_CLASS]))"
            )
        return value


def make_strict(serde: SerializerProtocol | None, allowed: set[tuple[str, ...]]) -> SerializerProtocol:
    """Return the strict form of a graph's serializer. One of the app's own design stays as it is.

    Raises:
        InvalidRequest: It uses pickle.
    """
    if type(serde) is EncryptedSerializer:
        return EncryptedSerializer(serde.cipher, make_strict(serde.serde, allowed))
    if type(serde) is JsonPlusSerializer and not serde._custom_unpack_ext_hook:
        if serde.pickle_fallback:
            raise InvalidRequest("pickle_fallback would let an imported user file run code; keep data in the state")
        return StrictSerializer(allowed | _listed(serde))
    return serde or StrictSerializer(allowed)


def _listed(serde: JsonPlusSerializer) -> set[tuple[str, ...]]:
    listed = serde._allowed_msgpack_modules
    return listed if isinstance(listed, set) else set()


class _Allowlist:
    """Decides which classes may be deserialized.

    It keeps a refused class's name in `refused` instead of raising, because LangGraph would swallow an exception.
    """

    def __init__(self, listed: set[tuple[str, ...]]) -> None:
        self._listed = listed
        self.refused = ""

    def __contains__(self, key: tuple[str, str]) -> bool:
        if key in self._listed:
            return True
        module_name, name = key
        module = sys.modules.get(module_name)  # An import could run code too.
        if module:
            if name not in vars(module):  # A local or deleted class. LangGraph warns, and returns its fields.
                return False
            kind = vars(module)[name]
            if _is_data_class(kind) and (f"{kind.__module__}.".startswith(_DATA_MODULES) or is_app_class(kind)):
                return True
        self.refused = f"{module_name}.{name}"
        return False


def _names_app_class(module_name: str, name: str) -> bool:
    """Return whether a stored name is that of a loaded model, dataclass or named tuple of the app."""
    kind: Any = getattr(sys.modules.get(module_name), "__dict__", {}).get(name)
    has_fields = is_dataclass(kind) or hasattr(kind, "__pydantic_fields__") or hasattr(kind, "_asdict")
    return isinstance(kind, type) and has_fields and is_app_class(kind)


def is_app_class(kind: type) -> bool:
    """Return whether a class belongs to the app, even an installed one. Only classes of libraries are distrusted."""
    package = kind.__module__.partition(".")[0]
    app_package = handler_package.get()
    if package in (app_package, "__main__"):
        return True
    file = getattr(sys.modules.get(kind.__module__), "__file__", None)
    if file is None or kind.__module__.startswith(_OWN_MODULES):
        return False
    return not file.startswith(_LIBRARY_DIRECTORIES) or _are_installed_together(package, app_package)


@cache
def _are_installed_together(package: str, other: str) -> bool:
    # `packages_distributions` would look at every installed file, and block the event loop for seconds.
    for distribution in distributions():
        paths = distribution.read_text("top_level.txt") or distribution.read_text("RECORD") or ""
        top_names = {path.partition("/")[0].partition(".")[0] for path in paths.splitlines()}
        if package in top_names and other in top_names:
            return True
    return False


def _is_data_class(kind: object) -> bool:
    markers = ("__pydantic_fields__", "__fields__", "_asdict", "get_secret_value")
    return isinstance(kind, type) and (
        is_dataclass(kind) or issubclass(kind, Enum | set | frozenset) or any(hasattr(kind, each) for each in markers)
    )
