"""What the daemon and its handler processes both use. It imports neither of them."""
