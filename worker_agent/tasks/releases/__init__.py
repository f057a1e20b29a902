"""A worker's copies of releases. coordinator/apps/deployments/README.md has the whole picture."""
