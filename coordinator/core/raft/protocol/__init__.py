"""The Raft protocol on top of PySyncObj: elections, replication and membership. Start with consensus.py."""
