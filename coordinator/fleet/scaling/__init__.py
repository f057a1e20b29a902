"""How many instances a pool has: autoscaling, provisioning and bottleneck remediation."""
