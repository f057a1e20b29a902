"""Turn a pool's metrics into estimates of its load. Nothing here does I/O or reads a clock."""
