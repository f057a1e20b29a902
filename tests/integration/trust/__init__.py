"""A test for each "may not" in the security guide."""
