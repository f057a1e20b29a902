"""An instance's side of its protocols with the owners of tasks. See ../README.md."""
