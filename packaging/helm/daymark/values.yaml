# docs/guides/helm.md explains how to install, scale and restore, and how to replace a member.
# null removes a value, but not with --reuse-values. The chart refuses that for values without which it cannot work.

image:
  # Where you have pushed the image of the release. Required.
  repository: ""
  # Empty: the version of the chart.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The number of voting members. A new pod adds itself, and so does one that has lost its volume, while the other voters
# are healthy. When you lower the number, a job first removes the surplus voters. If the cluster has users and the client
# certificate is not root's, the pods need auth.rootPasswordSecret, or the secret NAME-root with ETCDCTL_USER.
replicas: 3
# "new": the members found a cluster once all of them run and none has data. "existing": they never found one.
clusterState: new
clusterDomain: cluster.local
# An upgrade fails if its restarts would lose the quorum, because a member is down. To upgrade all the same, give the
# number that the error names. It counts for that one revision of the release.
acceptOutageInRevision: 0

# Members without a vote that serve all calls, behind the service NAME-read. See docs/guides/replicas.md.
readReplicas:
  # 0 to 32. They are added to the cluster and removed from it as this changes. null: the chart has nothing of theirs,
  # so set 0 first to remove the last ones.
  count: null
  # A secret with ETCDCTL_USER, in place of NAME-root.
  secret: ""
  # Empty: as for the voters.
  resources: {}
  nodeSelector: {}

# The proxies of a fleet, behind the service NAME-proxy. This release is then the fleet directory. See docs/guides/fleet.md.
# A release that is a cell leaves this off, and sets settings.ETCD_DAYMARK_PROXY_NAMES.
proxy:
  enabled: false
  replicas: 2
  service:
    type: ClusterIP
    annotations: {}
  # What clients get as the list of members, separated by commas. Empty: the service.
  advertiseClientUrls: ""
  # These count with tls.enabled. With tls.certManager.issuerRef, cert-manager makes both secrets.
  tls:
    # Secrets with tls.crt, tls.key and ca.crt. Empty: NAME-proxy-server-tls and NAME-proxy-client-tls.
    serverSecret: ""
    # For the directory and the cells. Its key can pose as any client, so guard it as that of the CA.
    clientSecret: ""
    # For cert-manager: the name of the client certificate, and names of the server beside those of the service.
    commonName: fleet-proxy
    dnsNames: []
  # A secret with ETCDCTL_USER, if the directory has users and the certificate names none of them.
  secret: ""
  # Further flags; `daymark help proxy` lists them. A proxy reads no ETCD_* variables, so `settings` do not reach it.
  #   [--max-request-bytes=10485760]
  args: []
  resources:
    requests: {cpu: 250m, memory: 256Mi}
  # Empty: as for the voters.
  nodeSelector: {}
  # Proxies prefer different nodes without any.
  topologySpreadConstraints: []

# Further settings of the members, as variables. Each replaces the chart's own variable of that name, which $(NAME) in its
# value refers to; directories may only refer to $(ETCD_NAME). Put numbers in quotes. A change restarts one member after
# the other.
#   ETCD_AUTO_COMPACTION_RETENTION: 1h
#   ETCD_QUOTA_BACKEND_BYTES: "4294967296"
settings: {}

storage:
  # Kubernetes does not let a StatefulSet change these two later.
  size: 10Gi
  className: ""
  # The data directory within each volume. A restore makes a new one.
  directory: data

tls:
  # For clients and between members; both have to show certificates. Choose this before the first start.
  enabled: false
  # Secrets with tls.crt, tls.key and ca.crt. Empty: NAME-member-tls and NAME-client-tls.
  memberSecret: ""
  # For backups and for commands in the pods.
  clientSecret: ""
  certManager:
    # With an issuer, cert-manager makes both secrets. It has to fill in ca.crt, as a CA issuer does.
    #   {name: my-ca, kind: Issuer}
    issuerRef: {}

auth:
  # A secret with root's password. A cluster that never had keys or users enables authentication with it. Joins, backups,
  # hooks and commands in the members' pods log in with it, instead of any ETCDCTL_USER in other secrets.
  rootPasswordSecret: ""
  rootPasswordKey: password

# Tenants by name, with the settings of `daymark tenant apply`. A job creates and updates them after each install, upgrade
# and rollback. Removing an entry leaves the tenant and its data. Write {} for a tenant without settings.
#   blue: {client_names: [blue-apiserver], quota_bytes: 4GiB}
tenants: {}
# Allow tenants in a cluster without authentication, where any client can use and delete all of them.
allowUnprotectedTenants: false

backup:
  enabled: false
  # s3://bucket/prefix, gs://bucket/prefix or az://container/prefix. Empty: a volume, which is kept when the chart is
  # uninstalled.
  to: ""
  every: 1m
  fullEvery: 24h
  keep: 168h
  # A secret with variables: AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION, AWS_ENDPOINT_URL, ETCDCTL_USER,
  # DAYMARK_BACKUP_ENCRYPT_TO.
  secret: ""
  # A secret whose ca.crt has the private authority of the object store.
  caSecret: ""
  storage:
    size: 20Gi
    className: ""
  resources:
    requests: {cpu: 50m, memory: 128Mi}

recovery:
  # After all other voters have lost their volumes: the pod that continues with its data, once you have restarted it.
  pod: ""
  # Any number that no earlier recovery had. Each acts only once, so these values can stay.
  id: 0

restore:
  # With a time or a revision, members and backups stop, and one job for each member restores the backup into
  # storage.directory, which has to be new. So have settings.ETCD_DATA_DIR and ETCD_WAL_DIR, if they are set. A restore
  # needs clusterState=existing.
  time: ""
  revision: ""
  # With them: the series of backups, as `daymark backup list` names it, if the cluster has had several histories.
  series: ""
  # Tenants to leave out, for example because their backup files are damaged.
  withoutTenants: []
  # Accept tenants that can only be restored to an earlier state than requested.
  allowIncomplete: false
  # A secret that only these jobs get, with DAYMARK_BACKUP_IDENTITY: the private key of encrypted backups.
  secret: ""

# A member takes an eighth of its memory limit, or a quarter up to 400 MiB, unless
# ETCD_DAYMARK_MEMORY_BUDGET_BYTES says otherwise.
resources:
  requests: {cpu: 250m, memory: 512Mi}
# For the jobs that apply tenants and remove members. Where the members have a limit, a job requests and is limited to
# 100m of CPU, 128Mi of memory and 64Mi of ephemeral storage. A request or limit here replaces both, unless you give both.
hookResources: {}

# "required": one member a node, so that the loss of a node costs one member. "preferred": also runs on fewer nodes.
antiAffinity: required
topologySpreadConstraints: []
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}
serviceAccountName: ""

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
