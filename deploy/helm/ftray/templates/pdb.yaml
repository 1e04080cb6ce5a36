{{- /* A budget for a single head would block the maintenance of its machine for ever. */}}
{{- if gt (int .Values.heads.replicas) 1 }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "ftray.name" . }}-head
  labels:
    {{- include "ftray.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "ftray.headLabels" . | nindent 6 }}
{{- end }}
