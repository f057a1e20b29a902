"""The quota ledger, and its use by an instance. See coordinator/quotas/README.md."""
