"""The gRPC services of the owners of tasks: who may call, and what each call does."""
