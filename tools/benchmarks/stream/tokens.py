"""The texts of a conversation. Each token has about four bytes, as a real one does."""

TOKEN_INTERVAL_S = 0.02
REPLY_TOKENS = 200
HISTORY_TURNS = 20
HISTORY_REPLY = "The quick brown fox jumps over the dog. " * 150
"""1,500 tokens, so a long history has 30,000. That is just too few to be summarized."""


def first_token(due_s: float) -> str:
    """Return a reply's first token. Its time on the monotonic clock tells a reader when every later one was due."""
    return f"0@{due_s:.4f} "


def later_token(index: int) -> str:
    """Return any other token."""
    return f"{index} "
