# The image, with its tag or digest. A released chart sets this value. In a checkout, set it to the
# image that you built.
image: ""

# rotator's configuration. On the command line, use --set-file config=config.toml. In a values file,
# give the text of the configuration, not its file name:
#   config: |
#     instance = "main"
#     ...
config: ""

# The name of an existing Secret. Each of its keys is mounted as a file in /run/secrets/rotator, which
# the configuration can refer to: management_key = { file = "/run/secrets/rotator/management-key" }
secret: ""

# One replica is usually enough, because a restart only delays rotations by seconds. Several replicas
# share the work.
replicas: 1

# A cron schedule, such as "*/15 * * * *". If set, the chart creates a CronJob that runs
# `rotator run --once` instead of a Deployment.
schedule: ""

resources:
  # There is no CPU limit, because rotator is idle most of the time.
  requests:
    cpu: 20m
    memory: 96Mi
  limits:
    memory: 512Mi

# The user and group ID of the pods. On OpenShift, which assigns IDs to each namespace, use auto.
user: 10001

# Additional fields of the pod spec, such as nodeSelector, tolerations, affinity or imagePullSecrets.
pod: {}

# The name or prefix of the chart's objects. By default, the name of the release.
# This also renames the service account, to which Vault's role is bound, unless serviceAccount.name is set.
fullnameOverride: ""

# Additional labels of all objects and pods. They never enter a selector.
commonLabels: {}

# Annotations of the Deployment, or of the CronJob if schedule is set. Quote a number, or use --set-string:
#   deploymentAnnotations:
#     argocd.argoproj.io/sync-wave: "1"
deploymentAnnotations: {}

# Additional labels and annotations of the pods. The labels that select the pods cannot be changed.
podLabels: {}
podAnnotations: {}

# Additional environment variables, in the format of a container's `env`:
#   extraEnv:
#     - name: SLACK_URL
#       valueFrom:
#         secretKeyRef: {name: slack, key: url}
extraEnv: []

# Additional volumes and their mounts, in the format of a pod's `volumes` and a container's `volumeMounts`:
#   extraVolumes:
#     - name: vault-ca
#       configMap: {name: vault-ca}
#   extraVolumeMounts:
#     - {name: vault-ca, mountPath: /etc/vault-ca, readOnly: true}
extraVolumes: []
extraVolumeMounts: []

serviceAccount:
  # Set this to false to use an existing service account.
  create: true
  # By default, fullnameOverride or the name of the release. Vault's role must list it in
  # bound_service_account_names.
  name: ""
  annotations: {}

# For a parent chart, which can test `enabled` with `condition: rotator.enabled`, and passes `global`
# to every dependency. This chart reads neither.
enabled: true
global: {}

# The namespaces of backends that call the customer API or read /allowances. If set, the chart creates
# the Service RELEASE-allowances. Their pods then also reach the metrics, and the status page if it is
# enabled. The API is off unless `config` has [http.api], whose token belongs in `secret`.
backendNamespaces: []

# Restricts egress to DNS, port 443 of public addresses, Vault and the ports below, and ingress to the
# namespaces below and backendNamespaces.
networkPolicy:
  # The customer API requires the policy.
  enabled: true
  # The namespaces that may reach the metrics and the status page on port 9464. The customer API shares
  # that port, so only its token keeps them out of the API.
  namespaces: [monitoring]
  # Additional egress ports: Vault's, and those of your proxy and mail server if rotator uses them.
  ports: [8200]
  # An IP address in vault.address is allowed automatically. A policy cannot name a host, so for a host
  # name with a private address and a port that is not listed above, say where Vault is.
  vault:
    # Its addresses, such as 10.0.0.0/24.
    cidr: ""
    # If it runs in this cluster: its namespace, and optionally the labels of its pods.
    namespace: ""
    podLabels: {}

# serviceMonitor and prometheusRule require the Prometheus Operator. Your Prometheus may select them
# by label, such as `release: prometheus`.
serviceMonitor:
  enabled: false
  labels: {}
prometheusRule:
  enabled: false
  labels: {}
  # The base URL for the alerts' runbook links, such as https://example.com/rotator/. The chart appends
  # each alert's relative runbook_url.
  runbook: ""
