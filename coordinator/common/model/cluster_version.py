"""The cluster version, which names the messages and stored forms that every daemon of a cluster understands."""

CLUSTER_VERSION = 3
"""The highest cluster version that this software supports.

A release raises it if it adds or changes a Raft command, a message between daemons, or a stored form.
"""
WORKERS_VERSION_MIN = 3
"""The first cluster version that workers report and are told. Lower ones concern only the masters."""
