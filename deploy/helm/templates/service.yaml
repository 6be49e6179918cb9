{{- if .Values.backendNamespaces }}
{{- if .Values.schedule }}
{{- fail "backendNamespaces needs the daemon, because a Job does not serve /allowances: remove schedule or backendNamespaces" }}
{{- end }}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-allowances
  # Without the name label, so that the ServiceMonitor does not scrape each pod twice.
  labels:
    app.kubernetes.io/instance: {{ .Release.Name }}
spec:
  selector:
    {{- include "rotator.labels" . | nindent 4 }}
  ports:
    - name: http
      port: 9464
      targetPort: http
{{- end }}
