"""The agent platform's code that both the daemon and its handler processes use. It imports neither of them."""
