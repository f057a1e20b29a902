"""Tests of provisioning and enrolment."""
