"""What agent authors import. See README.md."""
