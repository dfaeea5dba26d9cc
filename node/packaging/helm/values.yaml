image:
  # Where you have pushed the image of a release.
  repository: quorate
  # The chart's appVersion if empty.
  tag: ""
  pullSecrets: []

# The number of nodes. README.md says how to change it.
replicas: 3

# These four describe how the cluster was founded. Never change them afterwards.
# The number of nodes at the first installation.
founders: 3
partitions: 256
# Values of the label zoneLabel, such as [eu-west-1a, eu-west-1b, eu-west-1c]. The nodes go to them in turn.
zones: []
zoneLabel: topology.kubernetes.io/zone

# The Secret that `quorate tls secret` has made; the name of the release if empty.
secretName: ""

storage:
  size: 20Gi
  # The default class if empty.
  className: ""

# A node uses half of the limit of memory, unless `settings` has `memory`. It needs at least 512 MiB.
resources:
  requests: { cpu: 500m } # Kubernetes requests the limit of memory
  limits: { memory: 2Gi }

# Serve Redis clients on port 6379.
redis: false
# Let Redis clients run Lua scripts, as libraries for locks and rate limits do.
redisScripts: true
# Take tokens without TLS, for a service mesh or an Ingress that ends TLS.
plaintext: false
# Set this for one start, after restoring the volumes of all pods from snapshots.
fromSnapshot: false
# The name of a running pod, through which a founder that has lost its volume rejoins. See README.md.
rejoinVia: ""
# Set this for one start, to reject a claim that a pod belongs to an earlier cluster.
keepCluster: false
networkPolicy:
  enabled: true
  # Who may reach the nodes, as in the `from` of a NetworkPolicy. By default, the pods of this namespace.
  clients:
    - podSelector: {}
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
