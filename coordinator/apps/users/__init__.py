"""Show, export, import and erase one user as a whole. See README.md."""
