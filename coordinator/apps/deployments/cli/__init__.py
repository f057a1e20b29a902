"""`clusterctl deploy`: plan a release, prove it, make it current, and watch the instances change over.

`releases`, `env` and `models` are the other commands about what is deployed.
"""
