"""`tools/bench workspace`: what a large workspace adds to a turn."""
