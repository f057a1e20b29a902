"""Count what the programs of tasks use, and pause them. Linux only; see tracer.py."""
