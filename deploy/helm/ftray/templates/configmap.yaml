# It also owns the autoscaler's pods, so Kubernetes deletes them with the release.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "ftray.name" . }}
  labels:
    {{- include "ftray.labels" . | nindent 4 }}
data:
  cluster.toml: |
    {{- include "ftray.clusterFile" . | trim | nindent 4 }}
