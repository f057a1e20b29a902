"""Tests of the commands and checks that deployments use."""
