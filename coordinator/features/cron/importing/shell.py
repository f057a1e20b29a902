"""Read enough of a shell script to name and describe it. Nothing here changes what a job runs."""

from __future__ import annotations

import re
from pathlib import PurePosixPath

_TOKEN = re.compile(
    r"""
      (?P<comment> \#.* )
    | (?P<redirection> (?:\d*[<>]+&?|&>+) \s* [^\s;&|()]* )
    | (?P<separator> [;&|()]+ )
    | (?P<word> (?: \\. | '[^']*' | "(?:\\.|[^"\\])*" | \$\([^)]*\) | `[^`]*` | [^\s;&|()<>] )+ )
    """,
    re.VERBOSE,
)
_ASSIGNMENT = re.compile(r"[A-Za-z_]\w*=")
_NUMBER = re.compile(r"[\d.]+[smhd]?")
_KEYWORDS = {"!", "{", "}", "if", "then", "else", "fi", "do", "done"}
_PREPARATIONS = {".", "[", "[[", "cd", "command", "export", "for", "set", "sleep", "source", "test", "ulimit", "umask"}
"""Commands that only prepare or guard the work of an entry."""
_WRAPPERS = {"chronic", "env", "exec", "flock", "ionice", "nice", "nohup", "sudo", "time", "timeout"}
_SHELLS = {"bash", "dash", "sh", "zsh"}
_INTERPRETER = re.compile(r"(node|perl|php|python|ruby)[\d.]*")
_INLINE_CODE_OPTIONS = {"-c", "-e", "-r"}

BUILTINS = _KEYWORDS | _PREPARATIONS | {"case", "echo", "eval", "exec", "exit", "time", "trap", "until", "while"}
"""Words that start a command although no program has that name."""


def trailing_comment(script: str) -> str:
    """Return the text of the comment that ends a script, or "" if there is none."""
    for token in _TOKEN.finditer(script):
        if token.lastgroup == "comment":
            return token[0].lstrip("#").strip()
    return ""


def program_and_words(script: str) -> tuple[str, list[str]]:
    """Return the program that does a script's work, and the script's words, starting with that program's arguments."""
    commands = _split_commands(script)
    words = [word for command in commands for word in command]
    for command in commands:
        if unwrapped := _unwrap(command):
            return unwrapped[0], unwrapped[1:] + words
    return (words[0] if words else ""), words


def _split_commands(script: str) -> list[list[str]]:
    """Return the words of each simple command, without quotes and redirections."""
    commands: list[list[str]] = [[]]
    for token in _TOKEN.finditer(script):
        if token.lastgroup == "separator":
            commands.append([])
        elif token.lastgroup == "word":
            commands[-1].append(re.sub(r"""(["'])(.*?)\1""", r"\2", token[0]))
    return commands


def _unwrap(words: list[str]) -> list[str]:
    """Return a command from its real program on, or no words if it only prepares another command."""
    while words and (words[0] in _KEYWORDS or _ASSIGNMENT.match(words[0])):
        words = words[1:]
    if not words or words[0] in _PREPARATIONS:
        return []
    name = PurePosixPath(words[0]).name
    is_interpreter = _INTERPRETER.fullmatch(name) is not None
    if not (is_interpreter or name in _WRAPPERS or name in _SHELLS):
        return words
    options, operands = _split_options(words[1:], name)
    if name == "flock":
        # Its first operand is the lock file, which more options can follow.
        options, operands = _split_options(operands[1:], name)
    if not operands or (is_interpreter and _INLINE_CODE_OPTIONS.intersection(options)):
        return words
    if (name in _SHELLS or name == "flock") and any(re.fullmatch(r"-[a-z]*c", option) for option in options):
        program, arguments = program_and_words(operands[0])
        return [program, *arguments]
    return _unwrap(operands) or words


def _split_options(arguments: list[str], program: str) -> tuple[list[str], list[str]]:
    """Split a wrapper's arguments into its own options, with their values, and the rest."""
    for index, word in enumerate(arguments):
        is_name = program in ("env", "sudo") and arguments[index - 1 : index] == ["-u"]
        if not (word.startswith("-") or _NUMBER.fullmatch(word) or is_name):
            return arguments[:index], arguments[index:]
    return arguments, []
