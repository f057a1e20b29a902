"""The features' sections of cluster.toml. Every daemon validates the whole file, so all layers share them."""
