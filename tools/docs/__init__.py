"""The documentation. `python3 tools/docs` builds and serves it."""
