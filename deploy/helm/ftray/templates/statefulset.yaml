{{- $name := include "ftray.name" . }}
{{- $heads := .Values.heads }}
{{- $scheme := .Values.tls.existingSecret | empty | ternary "HTTP" "HTTPS" }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (printf "%s-head" $name) }}
{{- $installed := dig "metadata" "annotations" "ftray.io/heads" "" . }}
{{- if ne $installed (toString $heads.replicas) }}
{{- fail (printf "heads.replicas must stay %s, since the heads' volumes record the membership. For another number, install a new release and restore a backup into it" $installed) }}
{{- end }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}-head
  labels:
    {{- include "ftray.labels" . | nindent 4 }}
  annotations:
    ftray.io/heads: {{ $heads.replicas | quote }}
spec:
  replicas: {{ $heads.replicas }}
  serviceName: {{ $name }}-heads
  # The first head cannot become ready alone.
  podManagementPolicy: Parallel
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: {{ $heads.storage.keep | ternary "Retain" "Delete" }}
    whenScaled: Retain
  selector:
    matchLabels:
      {{- include "ftray.headLabels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "ftray.headLabels" . | nindent 8 }}
      annotations:
        cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: tmp,shm
        ftray.io/image: {{ include "ftray.image" . | quote }}
        # Heads read the cluster file when they start.
        ftray.io/cluster-file: {{ include "ftray.clusterFile" . | sha256sum | quote }}
        {{- $annotations := $heads.podAnnotations | default dict }}
        {{- /* Consolidation may move one of several heads, unless it runs tasks. */}}
        {{- if or (eq (int $heads.replicas) 1) $heads.cpus }}
        {{- $annotations = merge (dict) $annotations (dict "cluster-autoscaler.kubernetes.io/safe-to-evict" "false" "karpenter.sh/do-not-disrupt" "true") }}
        {{- end }}
        {{- with $annotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ $name }}-head
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ include "ftray.graceSeconds" . }}
      securityContext: {{ toJson .Values.podSecurityContext }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{ toJson . }}
      {{- end }}
      {{- with $heads.nodeSelector }}
      nodeSelector: {{ toJson . }}
      {{- end }}
      {{- with $heads.tolerations }}
      tolerations: {{ toJson . }}
      {{- end }}
      {{- with $heads.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      affinity:
        {{- if not $heads.allowSpot }}
        # A cloud takes spot machines away together, and with them the majority. NotIn also matches a machine without the label.
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  - {key: cloud.google.com/gke-spot, operator: NotIn, values: ["true"]}
                  {{- /* GKE Autopilot refuses a pod whose affinity has other labels than its own. */}}
                  {{- if not (.Capabilities.APIVersions.Has "auto.gke.io/v1") }}
                  - {key: cloud.google.com/gke-preemptible, operator: NotIn, values: ["true"]}
                  - {key: kubernetes.azure.com/scalesetpriority, operator: NotIn, values: [spot]}
                  - {key: karpenter.sh/capacity-type, operator: NotIn, values: [spot]}
                  - {key: eks.amazonaws.com/capacityType, operator: NotIn, values: [SPOT]}
                  {{- end }}
        {{- end }}
        podAntiAffinity:
          {{- $selector := dict "matchLabels" (include "ftray.headLabels" . | fromYaml) }}
          {{- $machine := dict "labelSelector" $selector "topologyKey" "kubernetes.io/hostname" }}
          {{- if eq $heads.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - {{ toJson $machine }}
          {{- end }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {{ toJson $machine }}
            - weight: 50
              podAffinityTerm: {{ toJson (dict "labelSelector" $selector "topologyKey" "topology.kubernetes.io/zone") }}
      # The first head with a new image stops all pods that have the former one.
      initContainers:
        - name: stop-old-pods
          image: {{ include "ftray.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command:
            - python
            - /etc/ftray/config/stop_old_pods.py
            - {{ $name }}
            - {{ printf "app.kubernetes.io/name=ftray,app.kubernetes.io/instance=%s,app.kubernetes.io/component in (head,worker)" .Release.Name | quote }}
            - {{ include "ftray.image" . | quote }}
          resources: {{ toJson $heads.resources }}
          securityContext: {{ toJson .Values.securityContext }}
          volumeMounts:
            - {name: config, mountPath: /etc/ftray/config, readOnly: true}
      containers:
        - name: ftray
          image: {{ include "ftray.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [ftray]
          args:
            - start
            - --head
            - --block
            - {{ $heads.rejoin | ternary "--address" "--heads" }}={{ include "ftray.heads" . }}
            - --host=$(POD_IP)
            - --port=6380
            - '--labels={"ftray.io/machine": "$(NODE_NAME)"}'
            - --advertise=$(POD_NAME){{ include "ftray.headSuffix" . }}
            - --gcs-dir=/var/lib/ftray/gcs
            # Heads that gave up on a majority would restart with backoff, and could miss each other.
            - --wait=86400
            - --num-cpus={{ $heads.cpus }}
            - --object-store-memory={{ $heads.objectStoreMemory | toJson | trimAll "\"" }}
            - {{ printf "--dashboard-host=%s" $heads.dashboardHost | quote }}
            - --dashboard-port=8265
            {{- if compact (values (.Values.nodeTypes | default dict)) }}
            - --autoscaling-config=/etc/ftray/config/cluster.toml
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: FTRAY_TOKEN
              valueFrom:
                secretKeyRef:
                  name: {{ include "ftray.tokenSecret" . | quote }}
                  key: {{ .Values.token.key | quote }}
            - name: FTRAY_STOP_DRAIN_MS
              value: {{ mul .Values.drainSeconds 1000 | quote }}
            # The kubelet evicts pods from a disk that has less than 15 % free.
            - name: FTRAY_SPILL_FREE_PERCENT
              value: "16"
            {{- if eq (toString .Values.tls.enabled) "false" }}
            - name: FTRAY_ENCRYPT_LINKS
              value: "0"
            {{- end }}
            {{- if .Values.tls.existingSecret }}
            - name: FTRAY_TLS_DIR
              value: /etc/ftray/tls
            {{- end }}
            {{- range .Values.env }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - {name: ftray, containerPort: 6380}
            - {name: dashboard, containerPort: 8265}
          # A starting head serves HTTP once it has met a majority. This probe outlasts --wait, so it kills no head.
          startupProbe:
            httpGet: {path: /healthz, port: dashboard, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 45000
          # It asks only this head, so the loss of a majority restarts none.
          livenessProbe:
            httpGet: {path: /api/local_raylet_healthz, port: dashboard, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: dashboard, scheme: {{ $scheme }}}
            periodSeconds: 3
            timeoutSeconds: 5
            failureThreshold: 3
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{ toJson $heads.resources }}
          securityContext: {{ toJson .Values.securityContext }}
          volumeMounts:
            - {name: state, mountPath: /var/lib/ftray}
            - {name: tmp, mountPath: /tmp}
            - {name: shm, mountPath: /dev/shm}
            - {name: config, mountPath: /etc/ftray/config, readOnly: true}
            {{- if .Values.tls.existingSecret }}
            - {name: tls, mountPath: /etc/ftray/tls, readOnly: true}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: shm, emptyDir: {medium: Memory}}
        - {name: config, configMap: {name: {{ $name }}}}
        {{- with .Values.tls.existingSecret }}
        - {name: tls, secret: {secretName: {{ quote . }}}}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $heads.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ $heads.storage.size }}
