"""Masters under overload and in large clusters."""
