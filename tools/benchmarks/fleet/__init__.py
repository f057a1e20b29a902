"""A hundred real instances on one machine."""
