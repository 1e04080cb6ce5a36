{{- $name := include "ftray.name" . }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}-head
  labels:
    {{- include "ftray.labels" . | nindent 4 }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}-worker
  labels:
    {{- include "ftray.labels" . | nindent 4 }}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-head
  labels:
    {{- include "ftray.labels" . | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [pods]
    verbs: [create, list, delete]
  # An owner reference needs the owner's uid.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [{{ $name }}]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-head
  labels:
    {{- include "ftray.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}-head
subjects:
  - kind: ServiceAccount
    name: {{ $name }}-head
    namespace: {{ .Release.Namespace | quote }}
