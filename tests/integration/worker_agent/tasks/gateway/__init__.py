"""The HTTP gateway: its API, its tokens and its downloads."""
