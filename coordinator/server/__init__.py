"""The master daemon: process lifecycle, gRPC services, telemetry, and the I/O for the leader's controllers."""
