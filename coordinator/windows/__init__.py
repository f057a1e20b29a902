"""Windows services, performance counters and the privilege broker. See README.md."""
