{{/* Valid as the name of a cluster and of a Service. */}}
{{- define "ftray.name" -}}
{{- $name := contains "ftray" .Release.Name | ternary .Release.Name (printf "%s-ftray" .Release.Name) | replace "." "-" -}}
{{- if not (regexMatch "^[a-z]" $name) }}{{ $name = printf "ftray-%s" $name }}{{ end -}}
{{- if gt (len $name) 40 }}{{ $name = printf "%s-%s" (trunc 33 $name | trimAll "-") (sha256sum $name | trunc 6) }}{{ end -}}
{{- $name -}}
{{- end }}

{{- define "ftray.instanceLabels" -}}
app.kubernetes.io/name: ftray
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "ftray.labels" -}}
{{ include "ftray.instanceLabels" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{- define "ftray.headLabels" -}}
{{ include "ftray.instanceLabels" . }}
app.kubernetes.io/component: head
{{- end }}

{{- define "ftray.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{- define "ftray.tokenSecret" -}}
{{ .Values.token.existingSecret | default (printf "%s-token" (include "ftray.name" .)) }}
{{- end }}

{{/* A head's address is its pod's name followed by this. */}}
{{- define "ftray.headSuffix" -}}
.{{ include "ftray.name" . }}-heads.{{ .Release.Namespace }}.svc:6380
{{- end }}

{{- define "ftray.heads" -}}
{{- range $index := until (int .Values.heads.replicas) -}}
{{ if $index }},{{ end }}{{ include "ftray.name" $ }}-head-{{ $index }}{{ include "ftray.headSuffix" $ }}
{{- end -}}
{{- end }}

{{/* The drain, and time to exit after it. */}}
{{- define "ftray.graceSeconds" -}}
{{ add .Values.drainSeconds 10 }}
{{- end }}

{{/* A value as inline TOML. Helm's toToml writes integers from values files as floats. */}}
{{- define "ftray.toml" -}}
{{- $parts := list -}}
{{- if kindIs "map" . -}}
{{- range $key, $value := . -}}
{{- if not (kindIs "invalid" $value) -}}
{{- $parts = append $parts (printf "%s = %s" (toJson $key) (include "ftray.toml" $value)) -}}
{{- end -}}
{{- end -}}
{{ printf "{%s}" (join ", " $parts) }}
{{- else if kindIs "slice" . -}}
{{- range . }}{{ $parts = append $parts (include "ftray.toml" .) }}{{ end -}}
[{{ join ", " $parts }}]
{{- else -}}
{{ toJson . }}
{{- end -}}
{{- end }}

{{/* The lines of a TOML table, without unset and empty values. */}}
{{- define "ftray.table" -}}
{{- range $key, $value := . -}}
{{- if not (has (toJson $value) (list "null" "\"\"" "{}" "[]")) }}
{{ $key }} = {{ include "ftray.toml" $value }}
{{- end -}}
{{- end -}}
{{- end }}
