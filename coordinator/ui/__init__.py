"""The web dashboard. See README.md."""
