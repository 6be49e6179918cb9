{{- if and .Values.prometheusRule.enabled (not .Values.schedule) }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "rotator.fullname" . }}
  labels:
    {{- merge (dict) (.Values.prometheusRule.labels | default dict) (include "rotator.labels" . | fromYaml) | toYaml | nindent 4 }}
spec:
  {{- .Files.Get "rules.yaml" | replace "runbook_url: " (print "runbook_url: " .Values.prometheusRule.runbook) | nindent 2 }}
{{- end }}
