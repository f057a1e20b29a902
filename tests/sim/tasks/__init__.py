"""The real owners, dispatchers and holders of tasks in virtual time, on modelled shards and with scripted handlers."""
