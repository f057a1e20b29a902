"""Tests that run on Windows, or under Wine with `tools/test -m windows`."""
