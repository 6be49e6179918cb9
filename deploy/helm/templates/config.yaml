{{- $config := required "Give rotator its configuration: --set-file config=config.toml" .Values.config }}
{{- if and $config (not (contains "=" $config)) }}
{{- fail "config is the text of the file, not its name: --set-file config=config.toml, or `config: |` and the indented text" }}
{{- end }}
{{- if and (not .Values.schedule) $config (not (regexMatch `(?m)^[^#\n]*\blisten\s*=\s*["'](0\.0\.0\.0|\[::\]):9464["']` $config)) }}
{{- fail "The configuration needs an [http] table with listen = \"0.0.0.0:9464\", so that Kubernetes can see if rotator works" }}
{{- end }}
{{- $api := include "rotator.api" . | fromJson }}
{{- if $api.enabled }}
{{- if $api.hasLiteralToken }}
{{- fail "http.api.token would be stored in a ConfigMap: put the token into a Secret, add --set secret=NAME, and write token = { file = \"/run/secrets/rotator/http-api-token\" }" }}
{{- else if .Values.schedule }}
{{- fail "[http.api] needs the daemon, because a Job does not serve the customer API: remove schedule or [http.api]" }}
{{- else if not .Values.networkPolicy.enabled }}
{{- fail "[http.api] needs the network policy, because every pod in the cluster could otherwise reach the customer API: set networkPolicy.enabled=true, and name your backend's namespace in backendNamespaces" }}
{{- else if not $api.insecure }}
{{- fail "[http.api] would send keys unencrypted between pods: if you trust the cluster's network, set insecure = true in that table" }}
{{- end }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "rotator.config" . }}
  labels:
    {{- include "rotator.labels" . | nindent 4 }}
immutable: true
data:
  config.toml: {{ $config | toJson }}
