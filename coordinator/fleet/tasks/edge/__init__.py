"""Configuration for the proxies that balance HTTP traffic over the gateways."""
