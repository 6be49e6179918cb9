{{- if .Values.schedule }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "rotator.fullname" . }}
  labels:
    {{- include "rotator.labels" . | nindent 4 }}
  {{- with .Values.deploymentAnnotations }}
  annotations:
    {{- include "rotator.strings" . | nindent 4 }}
  {{- end }}
spec:
  schedule: {{ .Values.schedule | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # The next run retries whatever failed.
      backoffLimit: 0
      # Runs never overlap, so a stuck run would block all later runs.
      activeDeadlineSeconds: 3600
      template:
        metadata:
          {{- include "rotator.podMetadata" . | nindent 10 }}
        spec:
          restartPolicy: Never
          {{- include "rotator.pod" . | nindent 10 }}
{{- end }}
