"""The parts of four benchmarks that decide the five objectives."""
