"""The stores behind `ctx.cache`. The daemon opens them too, to erase a user's entries."""
