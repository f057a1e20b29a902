"""Primary-backup replication of shards. Start with replica.py, which describes the protocol."""
