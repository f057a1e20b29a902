"""clusterctl dev: a local cluster that reloads the app, with its self-check and its demo."""
