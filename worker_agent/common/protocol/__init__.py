"""What the worker daemon and its handler processes say to each other. It imports neither of them.

`commands.py` has what the daemon asks of a process, and `requests.py` what a handler asks of the daemon. Both travel
over `channel.py`. `settings.py` and `webhooks.py` have types that these messages carry.
"""
