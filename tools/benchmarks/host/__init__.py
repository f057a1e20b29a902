"""The machine that runs a benchmark: its speed, and a way to make it slower."""
