"""Code that masters, workers and clients share."""
