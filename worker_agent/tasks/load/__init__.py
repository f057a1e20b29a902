"""The one measure of load, and the limit that keeps a worker's event loops responsive. See README.md."""
