"""The process in which `clusterctl deploy` imports an app, and replays real tasks without effects."""
