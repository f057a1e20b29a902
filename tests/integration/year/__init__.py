"""A simulated year of the example assistant.

test_year.py   starts `campaign` in a process whose clock can jump
campaign.py    the calendar: what happens in which month
site.py        the cluster, its clock and its stand-ins; daemon.py starts each daemon
users.py       what the users say, and what they expect; provider.py answers for the model
operations.py  what the operator does, with clusterctl
growth.py      what is measured, and how far it may grow
"""
