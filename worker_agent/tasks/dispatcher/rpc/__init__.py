"""The gRPC services of the dispatchers: who may call, and submissions, queries and replays."""
