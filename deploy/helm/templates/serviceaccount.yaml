{{- if dig "create" true (.Values.serviceAccount | default dict) }}
# It has no permissions in the cluster. rotator logs in to Vault with its token.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "rotator.serviceAccount" . }}
  labels:
    {{- include "rotator.labels" . | nindent 4 }}
  {{- with (.Values.serviceAccount).annotations }}
  annotations:
    {{- include "rotator.strings" . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
{{- end }}
