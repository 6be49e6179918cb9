{{- if and .Values.serviceMonitor.enabled (not .Values.schedule) }}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "rotator.fullname" . }}
  labels:
    {{- include "rotator.labels" . | nindent 4 }}
spec:
  clusterIP: None
  selector:
    {{- include "rotator.selectorLabels" . | nindent 4 }}
  ports:
    - name: http
      port: 9464
      targetPort: http
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "rotator.fullname" . }}
  labels:
    {{- merge (dict) (.Values.serviceMonitor.labels | default dict) (include "rotator.labels" . | fromYaml) | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "rotator.selectorLabels" . | nindent 6 }}
  endpoints:
    - port: http
      path: /metrics
      interval: 30s
{{- end }}
