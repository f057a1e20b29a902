"""What users notice of `clusterctl deploy`, and how long it takes."""
