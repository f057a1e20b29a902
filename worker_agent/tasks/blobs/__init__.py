"""Let callers upload and download the blobs that cluster/blobs/ stores."""
