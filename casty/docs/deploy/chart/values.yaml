# See ../../operations/deploy.md for instructions. RELEASE stands for the name of the Helm release.

# Your application's image, derived from Casty's Containerfile. The repository and the tag are required.
image:
  repository: ""
  tag: ""
  pullPolicy: IfNotPresent

# Secrets for a private registry, each as `name: SECRET`.
imagePullSecrets: []

# The number of members: 1, 3, 5 or 7.
replicas: 3

# To lower `replicas`, list the members here after you have removed them with `casty members remove`.
removedMembers: []

# Stop the cluster, but keep its pods and volumes available for `casty restore` and `casty recover`.
maintenance: false

archive:
  # Back up continuously. The Secret RELEASE-archive must hold CASTY_ARCHIVE and the bucket's variables.
  enabled: true

# Each member's volume. These values are fixed at installation. To enlarge a volume, edit its claim.
persistence:
  size: 10Gi
  # An empty name selects the default storage class.
  storageClass: ""

networkPolicy:
  # Admit only the members and pods with the label `RELEASE-client: "true"` to the cluster port.
  enabled: true
  # NetworkPolicy peers, such as Prometheus, that may reach the HTTP port. It has no authentication.
  httpFrom: []

dashboard:
  # Show the application's data to everyone who can reach the HTTP port.
  browse: false

# No two members run on machines with the same value of this label. An empty string lets them share a machine.
topologyKey: kubernetes.io/hostname

# The values from here to `extraVolumeMounts` apply to the members. Each entry of `clients` can have its own.

# There is no CPU limit, because a throttled leader sends its heartbeats late.
resources:
  requests:
    cpu: 500m
    memory: 1Gi
  limits:
    memory: 1Gi

# Environment variables by name, such as `CASTY_ARCHIVE_DAYS: 30`.
# Give each new release its own CASTY_CLUSTER, which `clients` inherit. Do not add or change it after installation.
env: {}

# Secrets and ConfigMaps with more variables.
envFrom: []

# An existing service account, for example one that grants access to the bucket.
serviceAccountName: ""

# These are copied to the pods.
podAnnotations: {}
nodeSelector: {}
tolerations: []
extraVolumes: []
extraVolumeMounts: []

# Workers and web servers. Each is a Deployment RELEASE-NAME, with NAME.pem and NAME.key from the Secret RELEASE-tls.
clients: {}
#  web:
#    # Required.
#    command: [uvicorn, "shop_web:app", --host, 0.0.0.0]
#    replicas: 2
#    # Adds a readiness probe, and the Service RELEASE-NAME.
#    port: 8000
#    # Overrides parts of the members' image.
#    image:
#      tag: "1"
