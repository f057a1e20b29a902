"""The client's transport: connections, routing and retries. Daemons use it for their own calls too."""
