"""The condition language of scaling rules, capacity levels, bottleneck signatures and alerts. No I/O.

    avg(cpu_percent, 2m) > 70% or (gpt_response_time > 2s and healthy_instances < total_instances * 0.8)

The syntax is a subset of Python's, plus units on numbers. Python's parser builds the tree, and one pass turns each node
into both a closure and PromQL, so that the two cannot drift apart. Nothing is passed to `eval`.

Missing data is None and propagates like NULL in SQL: `True or None` is True, `False and None` is False, and every other
operation on None is None. Division by zero is None too.
"""

from __future__ import annotations

import ast
import operator
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, NamedTuple

from coordinator.common.metrics.registry import METRICS, SCOPES, MetricScope, find_metric, prometheus_name
from coordinator.common.model.errors import InvalidRequest

Values = Mapping[str, float | None]
Window = Callable[[str, float], Sequence[float]]
"""Returns a metric's samples of the last so many seconds."""

TEXT_CHARS_MAX = 400
"""Also bounds the depth of recursion."""
WINDOW_S_MAX = 900
NUMBER_MAX = 1e18

_UNITS: dict[str, dict[str, float]] = {
    "percent": {"%": 1},
    "time": {"ms": 1, "s": 1e3, "m": 60e3, "min": 60e3, "h": 3600e3, "d": 86400e3, "days": 86400e3},
    "rate": {"/min": 1, "/s": 60, "/sec": 60},
    "size": {"bytes": 1, "KiB": 2**10, "MiB": 2**20, "GiB": 2**30},
    "throughput": {"bytes/s": 1, "KiB/s": 2**10, "MiB/s": 2**20, "GiB/s": 2**30},
}
_NUMBER = re.compile(r"(?<![\w.])((?:\d+\.?\d*|\.\d+)(?:e[+-]?\d+)?)(%|\w*(?:/(?:sec|s|min)\b(?!\())?)")
_INVALID_CHARACTER = re.compile(r"[^A-Za-z0-9_ .,()<>=!%*/+-]")
_FUNCTIONS: dict[str, Callable[[Sequence[float]], float]] = {
    "avg": lambda samples: sum(samples) / len(samples),
    "min": min,
    "max": max,
}
_ARITHMETIC: dict[type, tuple[str, Callable[[float, float], float | None]]] = {
    ast.Add: ("+", operator.add),
    ast.Sub: ("-", operator.sub),
    ast.Mult: ("*", operator.mul),
    ast.Div: ("/", lambda left, right: left / right if right else None),
}
_COMPARISONS: dict[type, tuple[str, Callable[[float, float], bool], type]] = {
    # The last item is the opposite comparison.
    ast.Gt: (">", operator.gt, ast.LtE),
    ast.GtE: (">=", operator.ge, ast.Lt),
    ast.Lt: ("<", operator.lt, ast.GtE),
    ast.LtE: ("<=", operator.le, ast.Gt),
    ast.Eq: ("==", operator.eq, ast.NotEq),
    ast.NotEq: ("!=", operator.ne, ast.Eq),
}


class _Term(NamedTuple):
    evaluate: Callable[[Values, Window | None], Any]
    promql: str
    is_constant: bool = False


@dataclass(frozen=True, slots=True)
class Expression:
    """A valid condition. Create one with `parse`."""

    text: str
    metrics: tuple[str, ...]
    _root: _Term = field(compare=False, repr=False)
    _inputs: Mapping[str, _Term] = field(compare=False, repr=False)
    _comparisons: Sequence[tuple[_Term, _Term, _Term]] = field(compare=False, repr=False)

    @property
    def scopes(self) -> tuple[MetricScope, ...]:
        """The scopes in which all of its metrics exist."""
        return tuple(scope for scope in SCOPES if all(scope in METRICS[name].scopes for name in self.metrics))

    def evaluate(self, values: Values, window: Window | None = None) -> bool | None:
        """Return whether the condition holds, or None for no data. Without `window`, functions see only `values`."""
        result: bool | None = self._root.evaluate(values, window)
        return result

    def inputs(self, values: Values, window: Window | None = None) -> dict[str, float | None]:
        """Return the value of each metric and function call, keyed by its text."""
        return {text: term.evaluate(values, window) for text, term in self._inputs.items()}

    def sides(self, values: Values, window: Window | None = None) -> list[tuple[float, float] | None]:
        """Return (larger operand, smaller operand) for each comparison that is true, and None for each other one."""
        sides: list[tuple[float, float] | None] = []
        for whole, left, right in self._comparisons:
            pair = left.evaluate(values, window), right.evaluate(values, window)
            sides.append((max(pair), min(pair)) if whole.evaluate(values, window) else None)
        return sides

    def to_promql(self, scope: MetricScope) -> str:
        """Return a query that yields one series for each subject for which the condition holds."""
        return parse(self.text, scope)._root.promql


@lru_cache(maxsize=1024)
def parse(text: str, scope: MetricScope | None = None) -> Expression:
    """Parse a condition. Raises InvalidRequest, also if a metric does not exist in `scope`."""
    return _Compiler(text, scope or "cluster").compile()


def check_expression(text: str, scope: MetricScope | None = None) -> str:
    """Return why a condition is invalid, or an empty string."""
    try:
        parse(text, scope)
    except InvalidRequest as error:
        return str(error)
    return ""


class _Compiler:
    def __init__(self, text: str, scope: MetricScope) -> None:
        self._text = text
        self._scope = scope
        self._source = re.sub(r"\s", " ", text).strip()
        self._indent = len(text) - len(text.lstrip())
        self._numbers: dict[int, tuple[float, str]] = {}
        """The value and unit of each literal, by offset."""
        self._metrics: dict[str, None] = {}
        self._inputs: dict[str, _Term] = {}
        self._comparisons: list[tuple[_Term, _Term, _Term]] = []

    def compile(self) -> Expression:
        if len(self._source) > TEXT_CHARS_MAX:
            raise self._error(TEXT_CHARS_MAX, f"it is too long; use at most {TEXT_CHARS_MAX} characters")
        if invalid := _INVALID_CHARACTER.search(self._source):
            raise self._error(invalid.start(), f"unexpected {invalid[0]!r}; combine comparisons with and, or, not")
        try:
            tree = ast.parse(_NUMBER.sub(self._extract_number, self._source), mode="eval")
        except (SyntaxError, MemoryError) as error:  # The parser reports deep nesting as a MemoryError.
            offset = (getattr(error, "offset", 0) or len(self._source) + 1) - 1
            raise self._error(offset, "syntax error; write a condition such as cpu_percent > 85") from None
        root = self._condition(tree.body, is_negated=False)
        return Expression(self._text, tuple(self._metrics), root, self._inputs, self._comparisons)

    def _extract_number(self, match: re.Match[str]) -> str:
        """Replace a literal with a placeholder of the same length, which preserves all positions."""
        self._numbers[match.start()] = float(match[1]), match[2]
        return "0".ljust(len(match[0]))

    def _error(self, offset: int, problem: str) -> InvalidRequest:
        column = self._indent + offset + 1
        return InvalidRequest(f"invalid expression {self._text[:TEXT_CHARS_MAX]!r} at column {column}: {problem}")

    def _condition(self, node: ast.expr, is_negated: bool) -> _Term:
        """Compile a condition. PromQL has no `not`, so negations move to the comparisons by De Morgan's laws."""
        match node:
            case ast.UnaryOp(ast.Not(), operand):
                return self._condition(operand, not is_negated)
            case ast.BoolOp(kind, operands):
                terms = [self._condition(each, is_negated) for each in operands]
                return _connect(terms, is_or=isinstance(kind, ast.Or) != is_negated)
            case ast.Compare(first, kinds, others) if all(type(kind) in _COMPARISONS for kind in kinds):
                pairs = zip([first, *others], kinds, others, strict=False)
                return _connect([self._comparison(*pair, is_negated) for pair in pairs], is_or=is_negated)
        raise self._error(node.col_offset, "expected a comparison, such as cpu_percent > 85")

    def _comparison(self, left: ast.expr, kind: ast.cmpop, right: ast.expr, is_negated: bool) -> _Term:
        symbol, compare, opposite = _COMPARISONS[type(kind)]
        if is_negated:
            symbol, compare, _ = _COMPARISONS[opposite]
        nodes = [*ast.walk(left), *ast.walk(right)]
        functions = [node.func for node in nodes if isinstance(node, ast.Call)]
        names = [node for node in nodes if isinstance(node, ast.Name) and node not in functions]
        units = {METRICS[self._metric(node)].unit for node in names}
        first, second = self._number(left, units), self._number(right, units)
        term = _combine(first, symbol, second, compare)
        self._comparisons.append((term, first, second))
        if term.is_constant:
            raise self._error(left.col_offset, "the comparison has no metric; see `clusterctl metrics list`")
        return term

    def _number(self, node: ast.expr, units: set[str]) -> _Term:
        match node:
            case ast.Constant() if node.col_offset in self._numbers:
                return _constant(self._convert(node, units))
            case ast.Name():
                name = self._metric(node)
                return self._input(node, lambda values, _: values.get(name), prometheus_name(name, self._scope))
            case ast.UnaryOp(ast.USub(), operand):
                term = _combine(_constant(0), "-", self._number(operand, units), operator.sub)
                return term._replace(promql=f"({term.promql})")
            case ast.BinOp(left, kind, right) if type(kind) in _ARITHMETIC:
                symbol, calculate = _ARITHMETIC[type(kind)]
                if symbol in "*/":
                    self._refuse_percent(left, right)
                first, second = self._number(left, units), self._number(right, units)
                if symbol == "/" and not second.is_constant:
                    second = second._replace(promql=f"({second.promql} != 0)")
                elif symbol == "/" and not second.evaluate({}, None):
                    raise self._error(right.col_offset, "division by zero")
                term = _combine(first, symbol, second, calculate)
                return term._replace(promql=f"({term.promql})")
            case ast.Call(ast.Name(function), [ast.Name() as metric, duration], []) if function in _FUNCTIONS:
                return self._window(node, function, self._metric(metric), duration)
        raise self._error(node.col_offset, "expected a number, a metric, + - * /, or avg, min or max(METRIC, 5m)")

    def _refuse_percent(self, *factors: ast.expr) -> None:
        for node in factors:
            if isinstance(node, ast.Constant) and self._numbers.get(node.col_offset, (0, ""))[1] == "%":
                raise self._error(node.col_offset, "a percentage cannot be a factor; write 0.8 for 80%")

    def _convert(self, node: ast.expr, units: set[str]) -> float:
        """Return a literal in the unit of the metrics that it is compared with."""
        value, unit = self._numbers[node.col_offset]
        if value > NUMBER_MAX:
            raise self._error(node.col_offset, "the number is too large")
        if not unit:
            return value
        for factors in _UNITS.values():
            if unit in factors and len(targets := units & factors.keys()) == 1:
                return value * factors[unit] / factors[targets.pop()]
        valid = [name for factors in _UNITS.values() if len(units & factors.keys()) == 1 for name in factors]
        raise self._error(node.col_offset, f"unit {unit!r} does not fit; use {', '.join(valid) or 'a plain number'}")

    def _metric(self, node: ast.Name) -> str:
        try:
            find_metric(node.id, self._scope)
        except InvalidRequest as error:
            raise self._error(node.col_offset, str(error)) from None
        self._metrics[node.id] = None
        return node.id

    def _window(self, node: ast.expr, function: str, name: str, duration: ast.expr) -> _Term:
        has_unit = isinstance(duration, ast.Constant) and self._numbers.get(duration.col_offset, (0, ""))[1]
        window_s = round(self._convert(duration, {"s"})) if has_unit else 0
        if not 1 <= window_s <= WINDOW_S_MAX:
            raise self._error(duration.col_offset, f"expected a window from 1s to {WINDOW_S_MAX // 60}m")
        if function == "avg" and METRICS[name].aggregation == "percentile":
            raise self._error(node.col_offset, f"percentiles cannot be averaged; use min or max({name}, DURATION)")
        reduce = _FUNCTIONS[function]

        def evaluate(values: Values, window: Window | None) -> float | None:
            samples = window(name, window_s) if window else ()
            return reduce(samples) if samples else values.get(name)

        series = f"{function}_over_time({prometheus_name(name, self._scope)}[{window_s}s])"
        return self._input(node, evaluate, series, function)

    def _input(
        self, node: ast.expr, evaluate: Callable[[Values, Window | None], Any], series: str, merge: str = "max"
    ) -> _Term:
        # Aggregating drops the `instance` label, so that a leader change does not restart a pending alert.
        grouping = "" if self._scope == "cluster" else f" by ({self._scope}) "
        term = _Term(evaluate, f"{merge}{grouping}({series})")
        self._inputs[self._source[node.col_offset : node.end_col_offset]] = term
        return term


def _constant(value: float) -> _Term:
    return _Term(lambda values, window: value, repr(value).removesuffix(".0"), is_constant=True)


def _combine(left: _Term, symbol: str, right: _Term, apply: Callable[[float, float], object]) -> _Term:
    def evaluate(values: Values, window: Window | None) -> object:
        first, second = left.evaluate(values, window), right.evaluate(values, window)
        return None if first is None or second is None else apply(first, second)

    return _Term(evaluate, f"{left.promql} {symbol} {right.promql}", left.is_constant and right.is_constant)


def _connect(terms: Sequence[_Term], is_or: bool) -> _Term:
    if len(terms) == 1:
        return terms[0]

    def evaluate(values: Values, window: Window | None) -> bool | None:
        results = [term.evaluate(values, window) for term in terms]
        if is_or in results:  # One True decides `or`, and one False decides `and`.
            return is_or
        return None if None in results else not is_or

    return _Term(evaluate, (" or " if is_or else " and ").join(f"({term.promql})" for term in terms))
