"""The masters' core: consensus, the replicated state machine, placement and the leader's controllers."""
