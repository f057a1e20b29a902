"""`tools/bench growth`: how throughput and the cost of a turn change with the number of workers."""
