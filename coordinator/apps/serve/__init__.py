"""clusterctl serve: `setup.py` prepares the machine's directory, and `command.py` runs or installs its daemons."""
