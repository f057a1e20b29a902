"""The implementation of the launchers in `tools/`."""
