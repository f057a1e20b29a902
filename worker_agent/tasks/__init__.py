"""The worker side of tasks: dispatchers, the executor, the HTTP gateway and the sources."""
