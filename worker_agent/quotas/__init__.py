"""The quota ledger, and its use by an instance. See coordinator/features/quotas/README.md."""
