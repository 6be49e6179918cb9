{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "rotator.fullname" . }}
  labels:
    {{- include "rotator.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "rotator.selectorLabels" . | nindent 6 }}
  policyTypes: [Ingress, Egress]
  {{- with concat (.Values.networkPolicy.namespaces | default list) (.Values.backendNamespaces | default list) | uniq }}
  ingress:
    # Metrics, the status page and /allowances. The node's own health checks always get through.
    - ports:
        - port: 9464
      from:
        - namespaceSelector:
            matchExpressions:
              - {key: kubernetes.io/metadata.name, operator: In, values: {{ toJson . }}}
  {{- end }}
  egress:
    # DNS. OpenShift's listens at 5353.
    - ports:
        - port: 53
          protocol: UDP
        - port: 53
        - port: 5353
          protocol: UDP
        - port: 5353
        {{- range .Values.networkPolicy.ports }}
        - port: {{ . }}
        {{- end }}
    {{- $vault := include "rotator.vault" . | fromJson }}
    {{- with $vault.cidr }}
    # Vault, at the IP address in vault.address.
    - ports:
        - port: {{ int $vault.port }}
      to:
        - ipBlock:
            cidr: {{ quote . }}
    {{- end }}
    {{- with .Values.networkPolicy.vault }}
    {{- with .cidr }}
    # Vault, in the network that its host name leads to.
    - ports:
        - port: {{ int $vault.port }}
      to:
        - ipBlock:
            cidr: {{ quote . }}
    {{- end }}
    {{- if or .namespace .podLabels }}
    # Vault's pods. A policy sees the pod's port, which may differ from the Service's.
    - to:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: {{ .namespace | default $.Release.Namespace | quote }}
          {{- with .podLabels }}
          podSelector:
            matchLabels: {{ toJson . }}
          {{- end }}
      ports:
        {{- range list (int $vault.port) 8200 | uniq }}
        - port: {{ . }}
        {{- end }}
    {{- end }}
    {{- end }}
    # OpenRouter. A policy cannot name a host, so this is the whole internet, without private networks.
    - ports:
        - port: 443
      to:
        - ipBlock:
            cidr: 0.0.0.0/0
            except: [10.0.0.0/8, 100.64.0.0/10, 169.254.0.0/16, 172.16.0.0/12, 192.168.0.0/16]
        - ipBlock:
            cidr: "::/0"
            except: ["fc00::/7", "fe80::/10"]
{{- end }}
