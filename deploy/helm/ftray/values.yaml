# Build the image from the Dockerfile, with your programs' packages, and push it to your registry.
image:
  repository: ftray
  tag: ""  # the chart's appVersion
  pullPolicy: IfNotPresent
imagePullSecrets: []

token:
  # A Secret with the cluster's token in hexadecimal. Without one the chart generates a token, and keeps it over upgrades.
  # Tools that only render the chart (helm template, Argo CD) cannot keep it: give them a Secret.
  existingSecret: ""
  key: token

tls:
  # Links between pods are encrypted, with nothing but the token. false turns that off.
  enabled: true
  # A Secret with certificates of your own: ca.crt, tls.crt and tls.key. The dashboard then serves HTTPS.
  existingSecret: ""

# How long a terminating pod may take to move its work and objects away. On spot machines it is cut to the cloud's notice.
drainSeconds: 50

# Environment variables of all pods, in the form of a container's `env`.
env: []

heads:
  replicas: 3  # fixed at installation
  # Lets a head with an empty volume join the running cluster, for `ftray heads replace`. Not for a first installation.
  rejoin: false
  cpus: 0  # offered to tasks
  objectStoreMemory: 256MiB
  resources:
    requests: {cpu: 500m, memory: 1Gi}
    limits: {memory: 2Gi}
  storage:
    size: 2Gi
    className: ""
    # Whether the volumes and the generated token outlive `helm uninstall`. The volumes work only with their token.
    keep: true
  # "required" leaves a head pending unless it has a machine without another head.
  antiAffinity: preferred
  # Heads stay off machines that their cloud labels as spot. Set this in a cluster that has no others.
  allowSpot: false
  dashboardHost: 0.0.0.0  # "::" in an IPv6 cluster
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}
  priorityClassName: ""

service:
  type: ClusterIP
  annotations: {}

autoscaling:
  maxNodes: null  # for all types together
  idleTimeoutSeconds: 60
  joinTimeoutSeconds: 300

# Each type takes resources, labels, minNodes, maxNodes, objectStoreMemory, image, nodeSelector, tolerations,
# imagePullPolicy, serviceAccount, gpuResource, ephemeralStorage and podTemplate. `default: null` removes this one.
nodeTypes:
  default:
    resources: {CPU: 2, memory: 4GiB}
    objectStoreMemory: 1GiB
    minNodes: 0
    maxNodes: 10

# A pod's `metadata` and `spec`, merged into the pods of all node types. The node's container is named ftray.
podTemplate: {}

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
