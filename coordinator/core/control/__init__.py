"""The leader's controllers: I/O-free state machines that turn events into commands and messages."""
