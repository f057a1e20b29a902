"""Run masters and workers as processes on this machine: `clusterctl dev` and `clusterctl nodes join|remove`."""
