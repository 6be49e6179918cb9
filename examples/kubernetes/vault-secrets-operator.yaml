# HashiCorp's Vault Secrets Operator copies the key from Vault into a Secret and restarts the pods.
#
# The pods' service account `billing` needs a role in Vault:
#
#   vault write auth/kubernetes/role/billing audience=vault token_policies=billing token_ttl=1h \
#     bound_service_account_names=billing bound_service_account_namespaces=billing
apiVersion: secrets.hashicorp.com/v1beta1
kind: VaultConnection
metadata:
  name: vault
spec:
  address: https://vault.vault.svc:8200
  # A Secret in this namespace, with Vault's CA as `ca.crt`. Omit this for a public CA.
  caCertSecretRef: vault-ca
  skipTLSVerify: false
---
apiVersion: secrets.hashicorp.com/v1beta1
kind: VaultAuth
metadata:
  name: billing
spec:
  vaultConnectionRef: vault
  method: kubernetes
  mount: kubernetes
  kubernetes:
    role: billing
    serviceAccount: billing
    audiences: [vault]
---
apiVersion: secrets.hashicorp.com/v1beta1
kind: VaultStaticSecret
metadata:
  name: billing-openrouter
spec:
  vaultAuthRef: billing
  type: kv-v2
  mount: secret
  path: apps/billing
  refreshAfter: 30s    # after a leaked key is revoked, requests fail until the next poll
  destination:
    create: true
    name: billing-openrouter
    transformation:
      excludeRaw: true
      includes: [^OPENROUTER_API_KEY$]
  # Omit this for a CronJob, which needs no restart, because each Job reads the Secret again.
  rolloutRestartTargets:
    - kind: Deployment
      name: billing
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
