# Your build of docker/Dockerfile, as one string with its tag or digest.
image: registry.example/torc:0.6.0
imagePullSecrets: []

# Initial size. Upgrades keep the live count: change that with CLOUD/kubernetes/scale.sh.
replicas: 3
clusterDomain: cluster.local

# The region of all pods (docs/guides/regions.md). It cannot be changed later. Empty: `default`.
region: ""
# Peer addresses of an existing cluster, which this release joins instead of creating one.
join: []
# Precedes each pod's name in its node's name, such as `us-`. `join` needs it, and it cannot be changed later.
nodePrefix: ""

# Zones that the pods are spread over. Empty: all zones.
zones: []
nodeSelector: {}
tolerations: []
# A `podAntiAffinity` replaces the default of one pod per machine. A `nodeAffinity` excludes `zones`.
affinity: {}
podAnnotations: {}

# The service `torc`. Types other than ClusterIP need networkPolicy.clientCidrs.
service:
  type: ClusterIP
  annotations: {}

# The Job that replaces outdated pods after `helm upgrade` and `helm rollback`.
rollout:
  enabled: true
  # Empty: registry.k8s.io/kubectl in the cluster's version.
  kubectlImage: ""
  # A statically linked BusyBox. Empty: busybox:1.37.0-musl.
  busyboxImage: ""
  # For the Jobs' pods, such as to keep out a sidecar that would never exit.
  podAnnotations: {}

# The cluster-wide admission policy that stops Helm from changing the number of pods. It is installed always with
# `enabled: true`, never with `false`, and otherwise if the release began with 0.3.0 and an older scale.sh has scaled it.
replicaGuard: {}

storage:
  # To raise it later, first run CLOUD/kubernetes/grow.sh.
  size: 100Gi
  # An SSD class with volumeBindingMode: WaitForFirstConsumer. Empty: the default class.
  className: ""

# No CPU limit: a throttled node looks dead to its peers.
resources:
  requests: {cpu: "1", memory: 1Gi}
  limits: {memory: 2Gi}

# Tokens and TLS on both HTTP listeners, from the secrets that bring-up.sh generates.
security:
  enabled: true
  # Additional names in the certificates, such as a load balancer's.
  dnsNames: []

# The Redis protocol, on port 6379 of the service `torc`.
resp:
  enabled: false
  # The buckets of the databases 0, 1 and so on; missing ones are created as linearizable. Empty means `redis`, or
  # the lww bucket `default` in a cluster that was created before 0.4.0.
  buckets: []

durability: fsync
# Appended to torc.toml; see `torc config default`.
extraConfig: ""

networkPolicy:
  # The Prometheus pods that may reach the admin port.
  prometheusNamespace: monitoring
  prometheusLabels:
    app.kubernetes.io/name: prometheus
  # The networks of nodes in other regions, which may exchange peer traffic with the pods.
  peerCidrs: []
  # The namespaces of other releases in this Kubernetes cluster, for the same purpose.
  peerNamespaces: []
  # The networks of outside clients as the pods see them. Behind a load balancer, that is often the machines' network.
  clientCidrs: []
  # Additional rules, for example for Redis, RabbitMQ or a node-local DNS cache.
  extraEgress: []

# Needs the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 15s
  labels: {}

# A CronJob that runs `torc backup create`, `prune` and `verify`.
backup:
  enabled: false
  schedule: "0 3 * * *"
  keep: 14
  # Runs `torc backup follow` in a Deployment instead, for restores to a point in time.
  follow:
    enabled: false
    every: 1m
    keepWithin: 1d
    keepHourly: 168
    keepDaily: 30
  # s3://bucket/prefix, or a directory under /backup, where `claimName` is mounted.
  destination: ""
  claimName: ""
  # A Secret with environment variables, such as AWS_ACCESS_KEY_ID and TORC_BACKUP_RECIPIENT.
  envSecret: ""
  serviceAccountName: torc
  timeoutSeconds: 21600
  resources:
    requests: {cpu: 250m, memory: 256Mi}
    limits: {memory: 512Mi}
