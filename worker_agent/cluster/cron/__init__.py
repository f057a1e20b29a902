"""Run cron launches on a worker and report their results."""
