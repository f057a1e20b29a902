"""Quotas: limits on tokens, requests, concurrency and machine resources. See README.md."""
