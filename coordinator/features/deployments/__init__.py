"""Deployments: replace the app of running workers with a new version."""
