{{/* What the chart adds to the pods of all node types. */}}
{{- define "ftray.workerTemplate" -}}
metadata:
  labels:
    {{- include "ftray.instanceLabels" . | nindent 4 }}
    app.kubernetes.io/component: worker
  annotations:
    ftray.io/image: {{ include "ftray.image" . | quote }}
spec:
  imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
  securityContext: {{ toJson .Values.podSecurityContext }}
  containers:
    - name: ftray
      {{- /* The provider derives the drain from the grace period and a spot machine's notice, but not one this short. */}}
      {{- $env := .Values.env | default list }}
      {{- if lt (int .Values.drainSeconds) 10 }}
      {{- $env = prepend $env (dict "name" "FTRAY_STOP_DRAIN_MS" "value" (mul .Values.drainSeconds 1000 | toString)) }}
      {{- end }}
      env: {{ toJson $env }}
      securityContext: {{ toJson .Values.securityContext }}
{{- end }}

{{/* The cluster file. */}}
{{- define "ftray.clusterFile" -}}
{{- $name := include "ftray.name" . -}}
{{- $scaling := .Values.autoscaling -}}
{{- $needed := 0 -}}
name = {{ toJson $name }}
{{- include "ftray.table" (dict
  "max_nodes" $scaling.maxNodes
  "idle_timeout_s" $scaling.idleTimeoutSeconds
  "join_timeout_s" $scaling.joinTimeoutSeconds) }}

[provider]
type = "kubernetes"
{{- include "ftray.table" (dict
  "namespace" .Release.Namespace
  "image" (include "ftray.image" .)
  "image_pull_policy" .Values.image.pullPolicy
  "token_secret" (include "ftray.tokenSecret" .)
  "token_key" .Values.token.key
  "tls_secret" .Values.tls.existingSecret
  "service_account" (printf "%s-worker" $name)
  "owner_config_map" $name
  "termination_grace_s" (include "ftray.graceSeconds" . | int)
  "pod_template" (list (include "ftray.workerTemplate" . | fromYaml) .Values.podTemplate)) }}
{{- range $type, $own := .Values.nodeTypes }}
{{- if $own }}
{{- if gt (int $own.minNodes) (int $own.maxNodes) }}{{ fail (printf "nodeTypes.%s: minNodes is above maxNodes" $type) }}{{ end }}
{{- $needed = add $needed (int $own.minNodes) }}

[node_types.{{ toJson $type }}]
{{- include "ftray.table" (dict
  "resources" $own.resources
  "labels" $own.labels
  "min_nodes" $own.minNodes
  "max_nodes" $own.maxNodes
  "object_store_memory" $own.objectStoreMemory) }}

[node_types.{{ toJson $type }}.provider]
{{- include "ftray.table" (dict
  "image" $own.image
  "image_pull_policy" $own.imagePullPolicy
  "node_selector" $own.nodeSelector
  "tolerations" $own.tolerations
  "service_account" $own.serviceAccount
  "ephemeral_storage" $own.ephemeralStorage
  "gpu_resource" $own.gpuResource
  "pod_template" $own.podTemplate) }}
{{- end }}
{{- end }}
{{- if and (not (kindIs "invalid" $scaling.maxNodes)) (gt $needed (int $scaling.maxNodes)) }}
{{- fail "autoscaling.maxNodes is below the sum of all minNodes" }}
{{- end }}
{{ end }}
