"""The documentation: its links, samples and site."""
