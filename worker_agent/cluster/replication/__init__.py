"""Primary-secondary replication of shards, and the dual writes of a move. replica.py describes the protocol."""
