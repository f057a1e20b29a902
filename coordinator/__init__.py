"""A cluster coordinator for fleets of long-running, stateful agents. Start at coordinator/README.md."""

import os

__version__ = "0.1.0"

# gRPC's fork handlers restart its threads in the child, which can abort it before rpc/forks.py explains the problem.
# gRPC reads this variable when it is imported.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
