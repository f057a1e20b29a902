"""What-if replay: run scaling policies on a recorded load, in virtual time."""
