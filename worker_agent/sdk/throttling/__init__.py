"""Measure each user's disk, network and programs in a handler process, and slow those who exceed their rates."""
