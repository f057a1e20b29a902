"""Find a worker that is much slower than its peers, and keep writes from waiting for it."""
