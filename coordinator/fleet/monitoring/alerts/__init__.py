"""Alert rules, their replicated state, and notifications. See README.md."""
