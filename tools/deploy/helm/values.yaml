# Required: an image that is built from ../docker/Dockerfile and contains your application.
image: ""
imagePullSecrets: []
app: worker_agent.examples.agent:app

# Copies of each shard in a new cluster, and how many of them a write needs.
shardReplicas: 3
minInSync: 2

# When a pod stops: how long the steps in flight may take, and then open requests and shutdown hooks each.
stepGraceSeconds: 60
stopGraceSeconds: 30

# Choose a random number up to 4294967295 for a new cluster, and never change it. See tasks.hash_seed.
hashSeed: 0

# More of cluster.toml, such as [scaling.pools.default] or cron jobs. Put secrets into envFrom instead.
config: ""

# Never run two masters, or two workers, on one node. Turn it off to try the chart on fewer than three nodes.
antiAffinity: true

# An upgrade that replaces the masters or the workers is refused while only some of them are ready. To force it, set
# this to the number in the error. It applies to that one revision of the release.
forceRevision: 0

# Empty for the default class.
storageClass: ""

# Lets workers and instances start the sandbox of workspace.run. Their pods then get a user namespace and an unmasked
# /proc, which need Kubernetes 1.33, containerd 2 and Linux 6.3.
sandbox:
  # With false, workspace.run is refused, and every pod meets the `restricted` Pod Security Standard.
  allowed: true
  # For each user's programs. Keep it well below the workers' limit, at which Kubernetes kills the whole container.
  memoryBytesMax: 1073741824
  # The runtime's default profiles forbid namespaces and mounts. ../sandbox has profiles to install on the nodes:
  # {type: Localhost, localhostProfile: fleet-worker.json}
  seccompProfile: {type: Unconfined}
  # Nodes with Ubuntu 24.04 or later need {type: Localhost, localhostProfile: fleet-worker}
  appArmorProfile: {type: Unconfined}

masters:
  # 3 or 5. It cannot be changed after installation.
  replicas: 3
  storage: 10Gi
  resources:
    requests: {cpu: "1", memory: 1Gi}
    limits: {memory: 2Gi}
  envFrom: []
  nodeSelector: {}
  tolerations: []

# Workers store the shards and run tasks. Autoscaled instances use the same settings, without storage.
workers:
  replicas: 3
  # Overrides `image`, so that the masters can be upgraded first.
  image: ""
  storage: 50Gi
  resources:
    # A worker's gateway is a process of its own, which takes about 80 MiB of this.
    requests: {cpu: "1", memory: 2128Mi}
    limits: {cpu: "2", memory: 4Gi}
  # For example [{secretRef: {name: model-keys}}].
  envFrom: []
  nodeSelector: {}
  tolerations: []

gateway:
  type: ClusterIP
  # Whether the gateways serve HTTPS. Unset, a new release gets true, and an upgrade keeps what the release has.
  # Set it if you deploy with `helm template`, as Argo CD does, for which every release is new.
  tls:
  # Unset for 443 with TLS, and 80 without. The Service also has port 7551, for the critical entrance.
  port:
