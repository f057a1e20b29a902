"""`tools/bench turn`: the turns of an agent on our cluster, Restate and DBOS."""
