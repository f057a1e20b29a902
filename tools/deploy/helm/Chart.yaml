apiVersion: v2
name: fleet-coordinator
description: Masters, stateful workers and autoscaled instances of a Fleet Coordinator cluster
version: 0.3.0
kubeVersion: ">=1.27.0-0"
