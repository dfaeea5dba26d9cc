image:
  # The repository to which you pushed the release image.
  repository: quorate
  # The chart's appVersion if empty.
  tag: ""
  pullSecrets: []

# The number of nodes. README.md says how to change it.
replicas: 3
# The number of shards in each node: 1, 2, 4, 8 or 16. Allow about four cores for each. See README.md.
shards: 1

# The next four values are fixed when the cluster is bootstrapped. Never change them afterwards.
# The number of initial members: the nodes of the first installation.
founders: 3
# For a new cluster with several shards, use 256 for each shard.
partitions: 256
# Values of the label zoneLabel, such as [eu-west-1a, eu-west-1b, eu-west-1c], assigned round-robin.
zones: []
zoneLabel: topology.kubernetes.io/zone

# The Secret that `quorate tls secret` has made; the name of the release if empty.
secretName: ""

storage:
  size: 20Gi
  # The default class if empty.
  className: ""

# A CronJob that backs up to an object store. README.md describes the Secrets that it needs.
backup:
  enabled: false
  # Such as s3://backups/orders.
  root: ""
  schedule: "0 3 * * *"
  fullEvery: 7d
  # Such as 30d. Nothing is pruned if empty.
  keep: ""
  encrypted: false
  # An account with a cloud role, instead of an access key.
  serviceAccountName: default
  resources: {}

# A node uses half of the memory limit, unless `settings` sets `memory`. It needs at least 512 MiB for each shard.
resources:
  requests: { cpu: 500m } # the memory request defaults to the limit
  limits: { memory: 2Gi }

# Serve Redis clients on port 6379.
redis: false
# Let Redis clients run Lua scripts, as libraries for locks and rate limits do.
redisScripts: true
# Accept tokens without TLS, for a service mesh or an Ingress that terminates TLS.
plaintext: false
# Set this for one start, after restoring the volumes of all pods from snapshots.
fromSnapshot: false
# The name of a running pod through which an initial member rejoins after losing its volume. See README.md.
rejoinVia: ""
# The names of lost initial members, without which a new cluster may form. Set this for one start only.
bootstrapWithout: []
# Set this for one start, to reject a claim that a pod belongs to an earlier cluster.
keepCluster: false
networkPolicy:
  enabled: true
  # Who may reach the nodes, as in the `from` of a NetworkPolicy. By default, the pods of this namespace.
  clients:
    - podSelector: {}
# Create a PodMonitor for the Prometheus Operator. networkPolicy.clients must admit Prometheus.
podMonitor:
  enabled: false
  # The labels by which your Prometheus selects PodMonitors.
  labels: {}
# Host names for plain HTTP besides those of the Services and the pods, such as that of an Ingress.
allowedHosts: []
# Web pages that may use the nodes from a browser (CORS), such as https://shop.example.
httpOrigins: []
# More lines for every node.toml, such as: revoked_tokens = ["0123456789abcdef"]
settings: ""

clusterDomain: cluster.local
# "[::]" if pods have IPv6 addresses.
listenAddress: 0.0.0.0
# Never put two nodes on one machine. Without this, the scheduler only prefers not to.
separateMachines: true
nodeSelector: {}
tolerations: []
podAnnotations: {}
