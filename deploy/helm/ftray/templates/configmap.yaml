# It also owns the autoscaler's pods, so Kubernetes deletes them with the release.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "ftray.name" . }}
  labels:
    {{- include "ftray.labels" . | nindent 4 }}
  annotations:
    ftray.io/image: {{ include "ftray.image" . | quote }}
data:
  stop_old_pods.py: |
    {{- .Files.Get "files/stop_old_pods.py" | trim | nindent 4 }}
  cluster.toml: |
    {{- include "ftray.clusterFile" . | trim | nindent 4 }}
