"""Tests of load balancing and health verdicts."""
