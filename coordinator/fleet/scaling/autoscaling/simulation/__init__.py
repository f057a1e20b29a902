"""Simulate scaling policies on a recorded load, in virtual time."""
