"""The settings that `clusterctl config apply` stores in Raft: the scaling tables and the backups' schedule."""
