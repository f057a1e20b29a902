"""`tools/bench overload`: goodput and latency at multiples of the capacity."""
