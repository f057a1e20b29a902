"""Serve the documentation at http://127.0.0.1:8000, or build it into build/site. Other options go to MkDocs."""

import argparse
import os
import sys
from pathlib import Path

from mkdocs.__main__ import cli


def main(arguments: list[str]) -> None:
    """Run MkDocs and exit. A build fails on any warning, such as a broken link."""
    parser = argparse.ArgumentParser(prog="python3 tools/docs", description=__doc__)
    parser.add_argument("command", nargs="?", choices=("serve", "build"), default="serve")
    options, rest = parser.parse_known_args(arguments)
    # mkdocstrings formats signatures with this environment's ruff.
    os.environ["PATH"] = os.pathsep.join([str(Path(sys.executable).parent), *os.get_exec_path()])
    mode = "--strict" if options.command == "build" else "--livereload"
    cli([options.command, mode, f"--config-file={Path(__file__).with_name('mkdocs.yml')}", *rest])


if __name__ == "__main__":
    main(sys.argv[1:])
