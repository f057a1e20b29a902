"""Run the deployment files and the procedures of the operator's guide."""
