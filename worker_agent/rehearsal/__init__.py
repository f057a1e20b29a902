"""The process in which `clusterctl rehearse` imports an app, and replays real tasks without effects."""
