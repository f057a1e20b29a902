"""Releases: the cluster knows what is deployed, and every instance converges on that. See README.md."""
