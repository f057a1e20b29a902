"""The sandbox in which a workspace's programs run. See README.md."""
