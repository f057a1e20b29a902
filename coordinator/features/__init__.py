"""One package per feature. Each is named once, in `coordinator.common.feature_list`."""
