"""Run masters and workers as processes on this machine, for `clusterctl serve`, `dev` and `nodes join`."""
