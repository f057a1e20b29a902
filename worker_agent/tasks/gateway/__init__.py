"""The HTTP gateway: submit, inspect, cancel and stream tasks with a bearer token."""
