"""The cost of dispatching in large pools."""
