# It has no permissions in the cluster. rotator logs in to Vault with its token.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .Release.Name }}
  labels:
    {{- include "rotator.labels" . | nindent 4 }}
automountServiceAccountToken: false
