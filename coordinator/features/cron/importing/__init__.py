"""Convert the job definitions of other schedulers. Pure."""
