"""Tables, options, errors and the session for `clusterctl` commands."""
