"""How costs grow with the number of users."""
