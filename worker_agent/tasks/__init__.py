"""The worker side of tasks: dispatchers, queue backends, the executor and the HTTP gateway."""
