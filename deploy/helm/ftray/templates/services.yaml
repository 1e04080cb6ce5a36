{{- $name := include "ftray.name" . }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-heads
  labels:
    {{- include "ftray.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # No head is ready before a majority has met under these names.
  publishNotReadyAddresses: true
  selector:
    {{- include "ftray.headLabels" . | nindent 4 }}
  ports:
    - {name: ftray, port: 6380, targetPort: ftray}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels:
    {{- include "ftray.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "ftray.headLabels" . | nindent 4 }}
  ports:
    - {name: ftray, port: 6380, targetPort: ftray}
    - {name: dashboard, port: 8265, targetPort: dashboard}
