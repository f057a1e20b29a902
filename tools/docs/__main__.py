"""Start site/main.py in the development environment: `python3 tools/docs [serve|build]`."""

import runpy
import sys
from pathlib import Path

sys.argv.insert(1, "docs")
runpy.run_path(str(Path(__file__).resolve().parents[1] / "dev" / "bootstrap.py"), run_name="__main__")
