"""Plan the workers for a number of users, from the cost of a turn at the last day's peak."""
