{{- if not .Values.schedule }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "rotator.fullname" . }}
  labels:
    {{- include "rotator.labels" . | nindent 4 }}
  {{- with .Values.deploymentAnnotations }}
  annotations:
    {{- include "rotator.strings" . | nindent 4 }}
  {{- end }}
spec:
  replicas: {{ .Values.replicas }}
  selector:
    matchLabels:
      {{- include "rotator.selectorLabels" . | nindent 6 }}
  template:
    metadata:
      {{- include "rotator.podMetadata" . | nindent 6 }}
    spec:
      {{- include "rotator.pod" . | nindent 6 }}
{{- end }}
