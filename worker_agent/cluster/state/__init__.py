"""The user state service: request routing, write evaluation and linearizable reads."""
