"""Authenticate the callers of the gateway and the dashboard, with the tokens of features/auth/tokens/."""
