"""Forecast which tasks a new version of the app would pause, by replaying their journals without effects.

| Module | Purpose |
| --- | --- |
| `cli.py`, `before_reload.py` | `clusterctl rehearse`, and the first part of `clusterctl reload` |
| `rehearse.py` | Lists the tasks, and starts the process that imports the app. **Start here** |
| `sample.py` | Chooses the tasks |
| `job.py` | What that process, `worker_agent.testing.rehearsal`, is given and answers |
| `report.py` | Counts its answers, and decides whether they refuse a deployment |
"""
