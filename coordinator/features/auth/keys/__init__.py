"""The secret keys of a cluster, and the grants that they sign. See README.md."""
