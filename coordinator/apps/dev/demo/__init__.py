"""`clusterctl dev demo`: a narrated tour of a real cluster under load."""
