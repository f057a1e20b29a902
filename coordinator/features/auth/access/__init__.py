"""Certificate revocation and renewal, CA rotation, and access to the audit log."""
