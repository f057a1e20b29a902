"""Forecast which tasks a new version of the app would pause, by replaying their journals without effects.

| Module | Purpose |
| --- | --- |
| `rehearse.py` | Lists the tasks, and has them replayed. **Start here** |
| `sample.py` | Chooses the tasks |
| `process.py` | Runs `worker_agent.rehearsal`, which imports the app, and reads from the cluster for it |
| `job.py`, `reads.py` | What that process is given, asks for and answers |
| `report.py` | Counts its answers, and decides whether they refuse a deployment |
"""
