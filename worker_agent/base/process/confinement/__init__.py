"""Keep handlers and cron jobs away from the daemons' files and processes. See README.md."""
