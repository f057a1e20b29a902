"""What a dispatcher decides: the lifecycle of a task, the order of the queues, leases and limits. Pure."""
