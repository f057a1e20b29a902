"""clusterctl doctor: `survey` collects facts about a deployment, and `checks` evaluates them."""
