"""One module per section of the dashboard, with its pages and actions."""
