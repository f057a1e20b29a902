"""What `AppTester` runs on: the cluster's own task code, with memory for a disk and a virtual clock."""
