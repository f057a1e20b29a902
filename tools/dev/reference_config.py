"""Generate the option reference in cluster.toml from the settings classes and their docstrings."""

import ast
import dataclasses
import inspect
import itertools
import re
import textwrap
from collections.abc import Iterator
from fractions import Fraction
from typing import Any

from coordinator.common.config.reader import format_choices
from coordinator.common.config.schema import Option, list_options, name_field
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.config.toml import format_value
from coordinator.common.model.options import Range


def update_reference(text: str) -> str:
    """Return the text of cluster.toml with the part between its two `# ---` lines regenerated."""
    head, begin, _, end, tail = re.split(r"(?m)^(# --- .*\n)", text)
    return head + begin + "\n".join(_section(ClusterConfig, "")) + "\n\n" + end + tail


def _section(cls: Any, path: str, defaults: Any = None, header: str = "", prefix: str = "") -> Iterator[str]:
    """Yield the lines of a table and its subtables. `prefix` comments out tables that are only templates."""
    yield ""
    if path:
        yield from _comment(cls.__doc__)
    yield prefix + (header or f"[{path or 'cluster'}]")
    descriptions = _field_docstrings(cls)
    for option in list_options(cls):
        if option.table_class:
            continue
        if option.name not in descriptions:
            raise ValueError(f"{cls.__name__}.{option.name} has no docstring; add one for cluster.toml")
        yield from _comment(descriptions[option.name] + _constraints(option))
        value = getattr(defaults, option.name, option.default)
        yield f"{prefix}{option.key} = {'...' if value is dataclasses.MISSING else _format(option.dump(value))}"
    for option in list_options(cls):
        child = f"{path}.{option.key}".lstrip(".")
        if not option.table_class or option.inherits or child == "masters":
            continue
        if not option.is_array:
            yield from _section(option.table_class, child, option.default, prefix=prefix)
        elif name_field(option.table_class):
            yield from _section(option.table_class, f"{child}.NAME", prefix="#   ")
        else:
            yield from _section(option.table_class, child, header=f"[[{child}]]", prefix="#   ")


def _field_docstrings(cls: type) -> dict[str, str]:
    (definition,) = ast.parse(inspect.getsource(cls)).body
    return {
        ast.unparse(field.target): ast.literal_eval(following.value)
        for field, following in itertools.pairwise(ast.iter_child_nodes(definition))
        if isinstance(field, ast.AnnAssign) and isinstance(following, ast.Expr)
    }


def _constraints(option: Option) -> str:
    parts = [f"{_format(bounds.minimum)} to {_format(bounds.maximum)}" for bounds in option.find(Range)]
    if option.choices:
        parts.append(format_choices(option.choices))
    for rule in option.comparisons:
        factor = "" if rule.factor == 1 else f"{Fraction(rule.factor).limit_denominator()} * "
        parts.append(f"{rule.relation} {factor}{rule.other}")
    # No-break spaces keep the constraints on one line.
    return " " + f"({'; '.join(parts)})".replace(" ", "\xa0") if parts else ""


def _format(value: object) -> str:
    return f"{value:_}" if isinstance(value, int | float) and value >= 10_000 else format_value(value)


def _comment(text: str) -> list[str]:
    return ["# " + line.replace("\xa0", " ") for line in textwrap.wrap(re.sub(r"\n\s*", " ", text), 118)]
