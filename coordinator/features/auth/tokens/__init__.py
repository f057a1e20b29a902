"""Bearer tokens for HTTP callers. Each has a role, a scope and an expiry, and is stored as a hash."""
