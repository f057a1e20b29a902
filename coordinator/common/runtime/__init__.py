"""Infrastructure shared by both daemons: logging, locks, durable files, backoff, gRPC and HTTP."""
