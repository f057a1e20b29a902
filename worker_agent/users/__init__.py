"""This worker's part in exporting and erasing a user. See coordinator/features/users/README.md."""
