"""Start and stop stateless instances to match a desired count. See README.md."""
