"""Untrusted text cannot drive the operator's terminal or forge a line."""

from __future__ import annotations

import ast
import json
import logging
import re
import sys
from collections.abc import Iterator
from pathlib import Path

import click
import pytest
import yaml
from hypothesis import example, given
from hypothesis import strategies as st

import coordinator
from coordinator.common.console.completion import ClusterName
from coordinator.common.console.errors import report_errors
from coordinator.common.console.output import RawOutput, echo, join_lines, json_text, yaml_text
from coordinator.common.console.progress import Progress
from coordinator.common.console.session import Session
from coordinator.common.console.table import Column, facts, paragraph, table
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.model.escaping import escape
from coordinator.common.runtime.logs import JsonFormatter, TextFormatter
from coordinator.fleet.monitoring.alerts.messages import resolved_message

HOSTILE = "é\x1b[2J\n\r\x7f\x9b\u202e\u2028[red]"
ESCAPED = r"é\x1b[2J\n\r\x7f\x9b\u202e\u2028[red]"
ROOT = Path(coordinator.__file__).parent
_PRINTS = re.compile(r"click\.(s?echo\w*|confirm|progressbar|get_\w+_stream)|sys\.std(out|err)\.(write\w*|buffer)")
_MAY_USE_RICH = {"common/console/progress.py", "common/console/table.py", "apps/dev/command.py"}
_COMMANDS = re.compile(
    r"\b(cli|console)/|^(ui|apps/dev)/command|^local/errors|^apps/serve/(command|readiness|release|roster|setup|workers)"
)


def test_every_kind_of_output_is_escaped(capsys: pytest.CaptureFixture[str]) -> None:
    """Each way to print shows the text, escaped, on one line."""
    echo(HOSTILE)
    echo(join_lines(HOSTILE, table([Column(HOSTILE)], [[HOSTILE]]), facts([("a", HOSTILE)]), paragraph(HOSTILE)))
    Session().say(HOSTILE)
    Session().show({}, lambda: HOSTILE)
    Progress(sys.stdout).update(HOSTILE)
    with pytest.raises(click.exceptions.Exit), report_errors(Session()):
        raise CoordinatorError(HOSTILE)
    out, err = capsys.readouterr()
    assert [line.removeprefix("a  ") for line in out.splitlines()] == [ESCAPED] * 9
    assert err == f"error: {ESCAPED}\n"


@given(st.text(st.sampled_from(HOSTILE + " \t\\\"'\x85\ufeff\U000e0041") | st.characters(codec="utf-8")))
@example(HOSTILE * 20)
def test_json_and_yaml_are_safe_and_lossless(text: str) -> None:
    """Both decode to the original value, and have no unsafe character besides their own line breaks."""
    value = {text: [text]}
    for encoded, decode in ((json_text(value, 2), json.loads), (yaml_text(value), yaml.safe_load)):
        assert decode(encoded) == value
        assert escape(encoded, keep="\n") == encoded


@pytest.mark.parametrize("is_terminal", [False, True])
def test_raw_bytes_are_exact_except_on_a_terminal(
    is_terminal: bool, capsysbinary: pytest.CaptureFixture[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A control character is also recognized when it spans two chunks."""
    monkeypatch.setattr(sys.stdout, "isatty", lambda: is_terminal)
    output = RawOutput()
    output.write(b"a\n\x1b[2J\xc2")
    output.write(b"\x9b\xff", is_last=True)
    assert capsysbinary.readouterr().out == (b"a\n\\x1b[2J\\x9b\\xff" if is_terminal else b"a\n\x1b[2J\xc2\x9b\xff")


def test_completion_offers_only_plain_words() -> None:
    """A name that the shell would interpret is left out."""
    name = ClusterName("name", lambda session: [HOSTILE, "$(reboot)", "a\n", "w-1.a"])
    offered = name.shell_complete(click.Context(click.Command("c")), click.Argument(["name"]), "")
    assert [item.value for item in offered] == ["w-1.a"]


def test_logs_and_alerts_are_escaped() -> None:
    """That includes the text of an exception."""
    record = logging.LogRecord("a", logging.ERROR, "", 0, HOSTILE, (), (ValueError, ValueError(HOSTILE), None))
    first, *trace = TextFormatter("w1").format(record).split("\n")
    assert first.endswith(ESCAPED)
    assert all(line.startswith("    ") and line.isprintable() for line in trace)
    assert (line := JsonFormatter("w1").format(record)).isprintable()
    assert json.loads(line)["message"] == HOSTILE
    assert resolved_message("c", "r", {HOSTILE: ""}).notification.body == f"{ESCAPED}: resolved"


def _problems(node: ast.AST, name: str) -> Iterator[str]:
    match node:
        case ast.Attribute() if _PRINTS.fullmatch(ast.unparse(node)):
            yield "print with console.output.echo or the session"
        case ast.ImportFrom(module=str(module)) if re.match(r"rich\b|click$", module) and name not in _MAY_USE_RICH:
            yield "print with console.output.echo or the session"
        case ast.Call(func=ast.Name(id="Block")) if not name.startswith("common/console/"):
            yield "build a block with join_lines or multiline"
        case ast.Attribute(attr="join", value=ast.Constant(value=str(text))) if "\n" in text:
            yield "use join_lines; this newline would be escaped"
        case ast.JoinedStr(values=parts) if any("\n" in str(getattr(part, "value", "")) for part in parts):
            yield "use join_lines; this newline would be escaped"


def test_commands_print_only_through_the_console() -> None:
    """No command bypasses the escaping, or builds several lines as a plain string. ruff already forbids `print`."""
    problems = []
    for path in ROOT.rglob("*.py"):
        name = path.relative_to(ROOT).as_posix()
        if _COMMANDS.search(name) and name != "common/console/output.py":
            for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
                problems += [f"{name}:{getattr(node, 'lineno', 0)}: {problem}" for problem in _problems(node, name)]
    assert not problems
