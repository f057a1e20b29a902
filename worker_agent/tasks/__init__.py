"""The worker side of tasks: their owners, the dispatcher, the executor, the HTTP gateway and the sources."""
