"""What users notice of `clusterctl reload`, and how long it takes."""
