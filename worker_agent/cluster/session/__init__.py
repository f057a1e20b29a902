"""The worker's session with the leader: registration, heartbeats and lease."""
