"""Bearer tokens for HTTP callers. Each has a role and an expiry, and is stored as a hash."""
