"""Hostile requests beside ordinary turns."""
