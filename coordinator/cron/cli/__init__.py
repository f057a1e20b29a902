"""The `clusterctl cron` commands."""
