"""Load, validate and write cluster.toml. `settings` declares the options; `loader` is the entry point."""
