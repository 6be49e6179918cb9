{{- if .Values.backendNamespaces }}
{{- if .Values.schedule }}
{{- fail "backendNamespaces needs the daemon, because a Job does not serve /allowances: remove schedule or backendNamespaces" }}
{{- end }}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "rotator.fullname" . }}-allowances
  # Without the name label, so that the ServiceMonitor does not scrape each pod twice.
  labels:
    {{- omit (include "rotator.labels" . | fromYaml) "app.kubernetes.io/name" | toYaml | nindent 4 }}
spec:
  selector:
    {{- include "rotator.selectorLabels" . | nindent 4 }}
  ports:
    - name: http
      port: 9464
      targetPort: http
{{- end }}
