"""`tools/bench cron`; see benchmark.py."""
