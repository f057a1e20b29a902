"""The link between workers: calls over one framed TLS connection, at a fraction of gRPC's cost."""
