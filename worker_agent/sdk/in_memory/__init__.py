"""What `AppTester` uses in place of a cluster."""
