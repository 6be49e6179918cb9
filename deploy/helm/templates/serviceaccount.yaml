{{- if dig "create" true (.Values.serviceAccount | default dict) }}
# It has no permissions in the cluster. rotator logs in to Vault with its token.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "rotator.serviceAccount" . }}
  labels:
    {{- include "rotator.labels" . | nindent 4 }}
automountServiceAccountToken: false
{{- end }}
