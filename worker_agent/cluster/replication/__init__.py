"""Primary-secondary replication of shards. replica.py describes the protocol, and streams.py the dual writes."""
