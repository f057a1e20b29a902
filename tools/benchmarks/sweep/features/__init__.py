"""The features of the sweep, in the order in which they run."""

from tools.benchmarks.sweep.features import cluster, files, state, tasks, threads, users

# The cost of the first ones depends on all that the cluster holds, so they run while it is nearly empty.
FEATURES = (*cluster.FEATURES, *tasks.FEATURES, *state.FEATURES, *threads.FEATURES, *users.FEATURES, *files.FEATURES)
