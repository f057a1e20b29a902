"""The delay before a reply in a phone call."""
