"""Start handler processes, by forking them where that is safe. handler/fork.py is the other side."""
