"""Histograms of latencies, per pool and class, from which percentiles are computed for any group and period.

    worker: counts per 10 s slice --heartbeats--> leader: sum over workers --> history file <--> the other masters

The counts of a slice only grow. Every hop therefore sends whole counts, and the receiver keeps the larger of each, so a
repeated message changes nothing. Workers repeat their last minute to a new leader: a failover neither loses an event
nor counts it twice. Availability is counted the same way, with one bucket for each second of a slice.
"""
