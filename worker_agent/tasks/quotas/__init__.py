"""The quota ledger, and its use by an instance. See tools/docs/operate/quotas.md."""
