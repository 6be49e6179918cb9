{{- define "rotator.fullname" -}}
{{ .Values.fullnameOverride | default .Release.Name }}
{{- end }}

{{- /* A Deployment's selector is immutable, so no value may change these labels. */}}
{{- define "rotator.selectorLabels" -}}
app.kubernetes.io/name: rotator
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "rotator.labels" -}}
{{ include "rotator.strings" (merge (include "rotator.selectorLabels" . | fromYaml) (.Values.commonLabels | default dict)) }}
{{- end }}

{{- /* Labels and annotations are strings, but `--set` turns "true" into a boolean. */}}
{{- define "rotator.strings" -}}
{{- $strings := dict }}
{{- range $name, $value := . }}
{{- $_ := set $strings $name (toString $value) }}
{{- end }}
{{- toYaml $strings }}
{{- end }}

{{- /* Its name changes with its content, so that a changed configuration replaces the pods. Helm deletes the
previous ConfigMap even if the new pods fail, and only a rollback, as by `helm upgrade --atomic`, restores it. */}}
{{- define "rotator.config" -}}
{{ include "rotator.fullname" . }}-{{ sha256sum .Values.config | trunc 10 }}
{{- end }}

{{- /* `helm upgrade --reuse-values` omits the defaults of values that an earlier chart lacked. */}}
{{- define "rotator.serviceAccount" -}}
{{ (.Values.serviceAccount).name | default (include "rotator.fullname" .) | quote }}
{{- end }}

{{- define "rotator.podMetadata" -}}
{{- $podLabels := include "rotator.strings" .Values.podLabels | fromYaml -}}
labels:
  {{- include "rotator.strings" (merge (include "rotator.selectorLabels" . | fromYaml) $podLabels (.Values.commonLabels | default dict)) | nindent 2 }}
{{- with .Values.podAnnotations }}
annotations:
  {{- include "rotator.strings" . | nindent 2 }}
{{- end }}
{{- end }}

{{- define "rotator.pod" -}}
serviceAccountName: {{ include "rotator.serviceAccount" . }}
automountServiceAccountToken: false
enableServiceLinks: false
# Longer than daemon.shutdown_grace, in which the current step is finished.
terminationGracePeriodSeconds: 60
securityContext:
  runAsNonRoot: true
  {{- if ne (toString .Values.user) "auto" }}
  {{- $user := .Values.user | default 10001 | int64 }}
  runAsUser: {{ $user }}
  runAsGroup: {{ $user }}
  fsGroup: {{ $user }}
  {{- end }}
  seccompProfile:
    type: RuntimeDefault
{{- with .Values.pod }}
{{ toYaml . }}
{{- end }}
containers:
  - name: rotator
    image: {{ required "Name the image: --set image=registry.example.com/rotator:1.0.0" .Values.image | quote }}
    {{- if .Values.schedule }}
    args: [run, --once]
    {{- else }}
    args: [run]
    ports:
      - name: http
        containerPort: 9464
    # Says if the loop makes progress. During an outage of Vault or OpenRouter a restart would not help.
    livenessProbe:
      httpGet:
        path: /healthz
        port: http
      initialDelaySeconds: 10
      periodSeconds: 15
      timeoutSeconds: 5
      failureThreshold: 4
    readinessProbe:
      httpGet:
        path: /readyz
        port: http
      periodSeconds: 5
      timeoutSeconds: 5
    {{- end }}
    {{- with .Values.extraEnv }}
    env:
      {{- toYaml . | nindent 6 }}
    {{- end }}
    resources:
      {{- toYaml .Values.resources | nindent 6 }}
    securityContext:
      allowPrivilegeEscalation: false
      readOnlyRootFilesystem: true
      capabilities:
        drop: [ALL]
    # Whole directories: Kubernetes does not renew what is mounted by subPath.
    volumeMounts:
      - name: config
        mountPath: /etc/rotator
        readOnly: true
      - name: vault-token
        mountPath: /run/secrets/vault
        readOnly: true
      {{- if .Values.secret }}
      - name: secret
        mountPath: /run/secrets/rotator
        readOnly: true
      {{- end }}
      {{- with .Values.extraVolumeMounts }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
volumes:
  - name: config
    configMap:
      name: {{ include "rotator.config" . }}
  # A token for Vault and nobody else. The kubelet renews it; rotator reads it at each login.
  - name: vault-token
    projected:
      defaultMode: 0440
      sources:
        - serviceAccountToken:
            audience: vault
            expirationSeconds: 3600
            path: token
  {{- if .Values.secret }}
  - name: secret
    secret:
      secretName: {{ .Values.secret }}
      defaultMode: 0440
  {{- end }}
  {{- with .Values.extraVolumes }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{- /* The host and the port of vault.address, as JSON. `cidr` is empty unless the host is an IP address. */}}
{{- define "rotator.vault" -}}
{{- $setting := regexFind `(?m)^[ \t]*(vault\.|vault[ \t]*=[ \t]*\{[^#\n]*)?address[ \t]*=[ \t]*["']https?://[^"'/\s]+` .Values.config }}
{{- $origin := regexFind `https?://[^"'/\s]+$` $setting }}
{{- $port := regexFind `:[0-9]+$` $origin }}
{{- $host := regexReplaceAll `^https?://` $origin "" | trimSuffix $port }}
{{- $cidr := "" }}
{{- if regexMatch `^[0-9]{1,3}(\.[0-9]{1,3}){3}$` $host }}
{{- $cidr = printf "%s/32" $host }}
{{- else if regexMatch `^\[[0-9A-Fa-f:]+\]$` $host }}
{{- $cidr = printf "%s/128" (trimAll "[]" $host) }}
{{- end }}
{{- $default := ternary "80" "443" (hasPrefix "http:" $origin) }}
{{- toJson (dict "host" $host "cidr" $cidr "port" (trimPrefix ":" $port | default $default | atoi)) }}
{{- end }}

{{- /* What the configuration says about [http.api], as JSON. Older versions of Helm cannot parse TOML, so this
empties the strings, drops the comments, and searches from each start of `http` to the next table header. */}}
{{- define "rotator.api" -}}
{{- $bare := regexReplaceAll `(")(?:[^"\\\n]|\\.)*"|(')[^'\n]*'|#.*` .Values.config "${1}${2}" }}
{{- $http := regexFindAll `(?m)^[ \t]*(\[[ \t]*http\b|http[ \t]*[.=]).*(\n[ \t]*([^\[ \t\n].*)?$)*` $bare -1 | join "\n" }}
{{- $enabled := and (regexMatch `\bapi[ \t]*[.=\]]` $http) (regexMatch `\btoken[ \t]*[.=\]]` $http) }}
{{- $insecure := regexMatch `\binsecure[ \t]*=[ \t]*true\b` $http }}
{{- toJson (dict "enabled" $enabled "insecure" $insecure "hasLiteralToken" (regexMatch `\btoken[ \t]*=[ \t]*["']` $http)) }}
{{- end }}
