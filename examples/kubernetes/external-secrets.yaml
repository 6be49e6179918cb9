# The External Secrets Operator copies the key from Vault into a Secret, and Reloader restarts the
# pods when the Secret changes. Set Reloader's `reloadOnCreate` and `syncAfterRestart`, or it misses
# a change that happens while it is down.
#
# The pods' service account `billing` needs a role in Vault:
#
#   vault write auth/kubernetes/role/billing audience=vault token_policies=billing token_ttl=1h \
#     bound_service_account_names=billing bound_service_account_namespaces=billing
apiVersion: external-secrets.io/v1
kind: SecretStore
metadata:
  name: vault
spec:
  provider:
    vault:
      server: https://vault.vault.svc:8200
      # A Secret in this namespace, with Vault's CA as `ca.crt`. Omit this for a public CA.
      caProvider: {type: Secret, name: vault-ca, key: ca.crt}
      path: secret
      version: v2
      auth:
        kubernetes:
          mountPath: kubernetes
          role: billing
          serviceAccountRef:
            name: billing
            audiences: [vault]
---
apiVersion: external-secrets.io/v1
kind: ExternalSecret
metadata:
  name: billing-openrouter
spec:
  refreshInterval: 30s    # after a leaked key is revoked, requests fail until the next poll
  secretStoreRef:
    name: vault
  data:
    - secretKey: OPENROUTER_API_KEY
      remoteRef:
        key: apps/billing
        property: OPENROUTER_API_KEY
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: billing
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: billing
  annotations:
    # Omit this on a CronJob, which needs no restart: Reloader would start an unscheduled Job.
    reloader.stakater.com/auto: "true"
spec:
  selector:
    matchLabels:
      app: billing
  template:
    metadata:
      labels:
        app: billing
    spec:
      serviceAccountName: billing
      containers:
        - name: billing
          image: registry.example.com/billing:1
          envFrom:
            - secretRef:
                name: billing-openrouter
