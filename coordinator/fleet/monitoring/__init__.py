"""Metrics, their history, the expression language and capacity planning. See README.md."""
