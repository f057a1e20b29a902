"""The ways in which owners and the quota ledger use a shard's rows, besides the State API."""
