{{- $name := printf "%s-token" (include "ftray.name" .) }}
{{- if not .Values.token.existingSecret }}
{{- $stored := (lookup "v1" "Secret" .Release.Namespace $name).data | default dict | values | first }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels:
    {{- include "ftray.labels" . | nindent 4 }}
  {{- if .Values.heads.storage.keep }}
  annotations:
    helm.sh/resource-policy: keep
  {{- end }}
data:
  {{ .Values.token.key | quote }}: {{ $stored | default (randBytes 32 | sha256sum | b64enc) | quote }}
{{- end }}
