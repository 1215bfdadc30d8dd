# docs/kubernetes.md explains how to install and operate this chart.

# Required: an image built from configs/Dockerfile, with its tag.
image: ""
imagePullSecrets: []
# The existing Secret from `shardkv host kubernetes-secret`. Default: the name of the release.
secretName: ""
# Shards of the default keyspace: at least two for each node. Cannot be changed here after the installation.
shards: 32
# true makes reads much cheaper, but their freshness then depends on clocks: see "Read leases" in docs/replication.md.
# Each installation and upgrade applies true or false, without restarts. "" keeps the cluster's setting, initially false.
readLeases: ""
# true keeps the primaries on few nodes until one is busy: see "Gathered primaries" in docs/replication.md. It is applied
# like readLeases.
gatherPrimaries: ""
# "required": two node pods, or two metadata pods, never share a machine. "preferred": they may, as on a test cluster.
# Change it in a separate upgrade. To use more cores of a machine, raise nodes.perPod instead.
antiAffinity: required
# How pods are spread over the zones of the machines. "required" needs the label topology.kubernetes.io/zone on them.
# A pod then waits rather than make the spread uneven. Set it at the installation, because a volume usually ties its pod
# to the zone of its first start. Use a storage class with `volumeBindingMode: WaitForFirstConsumer`, and a multiple of
# three for nodes.count.
#
# Kubernetes 1.35 and later copy the label to the pods; 1.34 does so with the feature gate PodTopologyLabelsAdmission.
# The chart needs no permissions for that. On older versions, you need an admission webhook that sets the label before
# the pods start. Existing pods get it when they are recreated. Once all nodes have a zone, run
# `shardkv cluster rebalance`.
zoneSpread: preferred
# The address that pods listen on. Use "::" if their first address is IPv6.
bind: 0.0.0.0
# More sections of the configuration, such as [engine] and [limits]; see configs/one-machine.toml.
config: ""
nodeSelector: {}
tolerations: []
# Lets the upgrade to this revision of the release restart pods while others are missing. A refusal names the number.
# It is not needed if the missing pod is the first to be restarted (the highest number), as after a bad image.
forceRevision: 0

nodes:
  # The number of pods.
  count: 3
  # Nodes in each pod. A node serves on one core. Each gets `resources`, and they share the pod's volume.
  perPod: 1
  # The number of the first pod. Raise it to shrink the cluster, since the name of a removed node cannot be reused.
  first: 0
  # For each pod. docs/kubernetes.md has the steps to enlarge it.
  storage: 20Gi
  storageClass: ""
  # Memtables and cache grow with the data, within the memory request. A large node should get 4% of its data on top.
  resources:
    requests: {cpu: 500m, memory: 768Mi}

routers:
  count: 2
  serviceType: ClusterIP
  # Many large calls at once take more than the request. With `limits: {memory: 256Mi}`, they wait for room instead.
  resources:
    requests: {cpu: 250m, memory: 256Mi}

# Three pods, each with etcd and a metadata process.
meta:
  storage: 4Gi
  storageClass: ""
  # Set it to "existing" before you replace a member of etcd.
  etcdState: new
  resources:
    requests: {cpu: 100m, memory: 128Mi}

# The status page and Prometheus metrics.
web:
  enabled: true

backup:
  # Such as s3://bucket/path. If empty, there are no backups.
  location: ""
  # The id that `shardkv cluster status` prints. If set, no other cluster is stored, such as a new one on empty volumes.
  clusterId: ""
  schedule: "0 3 * * *"
  keep: 14
  # Also store all changes, so that any moment can be restored. A claim must then allow two pods: ReadWriteMany.
  follow: false
  # With 2, a pod on another machine waits for the lock, and takes over if the first is lost: on S3, after three minutes.
  followPods: 1
  # The time between two moments of `follow`, such as 1s for a standby. If empty, it is 10s.
  every: ""
  # Pass --rotate-ends to `follow`, for a bucket with versions. See docs/backup-rules.md.
  rotateEnds: false
  # Read all backups after each new one. If that one is damaged, say so in the status, and create one more.
  verify: true
  # Read only a share of the files each night, such as daily/28. If empty, all are read.
  verifyShare: ""
  # A job is stopped after this long. The next one continues with the files that have arrived.
  deadlineSeconds: 82800
  # A Secret whose entry `key` is a file from `shardkv backup new-key`. It encrypts the location, which must be new.
  # Only the pods for backups mount it. Keep a copy of the key outside Kubernetes, because a restore needs it.
  #   shardkv backup new-key backup.key
  #   kubectl create secret generic kv-backup-key --from-file=key=backup.key
  keySecretName: ""
  # A service account with a role for the bucket, in place of keys.
  serviceAccountName: ""
  # A Secret with variables such as AWS_ACCESS_KEY_ID.
  envSecretName: ""
  # A PersistentVolumeClaim to mount at /backups, for a location below that directory.
  claimName: ""

# Runs `shardkv standby run`, which waits until the cluster is a standby. See docs/standby.md.
standby:
  # The `backup.location` of the other site. If empty, it does not run.
  location: ""
  # As under `backup`, for that location.
  keySecretName: ""
  serviceAccountName: ""
  envSecretName: ""
  claimName: ""
