"""The stand-in model."""
