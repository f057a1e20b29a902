"""Load balancing and health checks for task instances. See README.md."""
