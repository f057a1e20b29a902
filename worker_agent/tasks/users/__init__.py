"""This worker's part in exporting and erasing a user. See tools/docs/operate/users.md."""
