"""The dispatcher: queues the tasks of one partition and assigns them to instances."""
