"""Where the pages are, and how their links look."""

import re

from tools.dev.environment import ROOT

DOCS = ROOT / "tools" / "docs"
LINK = re.compile(r"(?<=\]\()(?!\w+:)(?P<path>[^)\s#]*)(?P<anchor>[^)\s]*)(?=\))")
"""The target of a relative link or image. The anchor includes its "#"."""
