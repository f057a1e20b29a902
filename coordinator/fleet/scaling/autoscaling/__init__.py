"""Autoscaling: decide how many instances each pool needs. See README.md."""
