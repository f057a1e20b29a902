"""A worker's copies of releases. coordinator/features/deployments/README.md has the whole picture."""
