"""In-memory and scripted stand-ins for parts of the cluster."""
