"""Store and collect the blobs of the shards that this worker is primary of."""
