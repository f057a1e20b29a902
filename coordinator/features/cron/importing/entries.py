"""Split a crontab, as described in crontab(5), into its entries."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass

_VARIABLE = re.compile(r"""([A-Za-z_]\w*)\s*=\s*(["']?)(.*)\2""")
_NOT_A_DESCRIPTION = re.compile(
    r"""
      \W*$                          # A bare comment sign, or a ruler.
    | m\s+h\s+dom\b                 # The column headings.
    | \(Cron(ie)?\ version\b        # The end of the header that crontab(1) writes.
    | ([\d*][\d*,/-]*\s+){3}\S+\s+\S+\s+\S | @[a-z]+\s+\S  # A disabled entry.
    | (export\s+)?[A-Za-z_]\w*\s*=  # A disabled assignment, which may hold a secret.
    """,
    re.VERBOSE,
)


@dataclass(frozen=True, slots=True)
class Entry:
    """A line that is neither a comment nor an assignment. It may be invalid."""

    line_number: int
    schedule: str
    rest: str
    """What follows the schedule: the command, after a user name in a system crontab. Empty if the line is too short."""
    variables: Mapping[str, str]
    """The assignments above the line."""
    comment: str
    """The comment block directly above the line."""


def read_entries(text: str) -> list[Entry]:
    """Return the entries of a crontab, in order."""
    entries = []
    variables: dict[str, str] = {}
    comments: list[str] = []
    for number, line in enumerate(map(str.strip, text.split("\n")), start=1):
        if line.startswith("#"):
            comment = line.lstrip("# \t")
            comments = [] if _NOT_A_DESCRIPTION.match(comment) else [*comments, comment]
            continue
        if assignment := _VARIABLE.fullmatch(line):
            name, _, value = assignment.groups()
            variables[name] = value
        elif line:
            schedule_fields = 1 if line.startswith("@") else 5
            fields = line.split(maxsplit=schedule_fields)
            entry = Entry(
                line_number=number,
                schedule=" ".join(fields[:schedule_fields]),
                rest="".join(fields[schedule_fields:]),
                variables=dict(variables),
                comment=" ".join(comments),
            )
            entries.append(entry)
        comments = []
    return entries
