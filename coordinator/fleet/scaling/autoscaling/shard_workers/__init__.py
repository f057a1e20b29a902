"""Add workers with shards when the existing ones are full. Nothing here stops or deletes a worker."""
