"""A cluster coordinator for fleets of long-running, stateful agents. Start at coordinator/README.md."""

import os

__version__ = "0.3.0"

# gRPC's fork handlers restart its threads in the child, which can abort it before rpc/forks.py explains the problem.
# gRPC reads this variable when it is imported.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
# gRPC's own resolver waits for the name server even if /etc/hosts has the name. The system's resolver also gives gRPC
# the same answers as the daemons' other connections.
os.environ.setdefault("GRPC_DNS_RESOLVER", "native")
