"""HTTP servers that untrusted callers can reach."""
