"""Large values and named blobs: their references, their transfer, and the client."""
