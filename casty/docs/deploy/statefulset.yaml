# A three-node Casty cluster. See ../operations/kubernetes.md for instructions.

apiVersion: v1
kind: Service
metadata:
  name: casty
  labels: {app.kubernetes.io/name: casty}
spec:
  clusterIP: None
  # A pod is ready only after it has found the others, so its name must resolve before that.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: casty}
  ports:
    - {name: cluster, port: 8001}
    - {name: http, port: 9400}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: casty
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: casty}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: casty
spec:
  serviceName: casty
  replicas: 3
  # The first pod cannot become ready alone.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels: {app.kubernetes.io/name: casty}
  template:
    metadata:
      labels: {app.kubernetes.io/name: casty}
    spec:
      automountServiceAccountToken: false
      # A graceful shutdown takes up to `shutdown_timeout` (10 by default) plus 40 seconds.
      terminationGracePeriodSeconds: 60
      affinity:
        podAntiAffinity:
          # Two voters on one machine would fail together.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: casty}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: casty
          image: casty:local
          args: [node]
          env:
            - name: CASTY_NODE_ID
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - {name: DOMAIN, value: casty.$(NAMESPACE).svc}
            - {name: CASTY_ADVERTISE, value: "$(CASTY_NODE_ID).$(DOMAIN):8001"}
            - {name: CASTY_SEEDS, value: "casty-0.$(DOMAIN):8001,casty-1.$(DOMAIN):8001,casty-2.$(DOMAIN):8001"}
            - {name: CASTY_EXPECTED_CLUSTER_SIZE, value: "3"}
            - {name: CASTY_HOST, value: 0.0.0.0}
            - {name: CASTY_PORT, value: "8001"}
            - {name: CASTY_HTTP, value: "0.0.0.0:9400"}
            - {name: CASTY_PERSISTENCE_DIR, value: /var/lib/casty/data}
            - {name: CASTY_TLS_CERT, value: /etc/casty/node.pem}
            - {name: CASTY_TLS_KEY, value: /etc/casty/node.key}
            - {name: CASTY_TLS_CA, value: /etc/casty/ca.pem}
          # CASTY_ARCHIVE and the bucket's credentials. Without this Secret, nothing is backed up.
          envFrom:
            - secretRef: {name: casty-archive, optional: true}
          ports:
            - {name: cluster, containerPort: 8001}
            - {name: http, containerPort: 9400}
          # Allow five minutes for replaying the log at startup.
          startupProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 2
          # No CPU limit: a throttled leader sends its heartbeats late.
          resources:
            requests: {cpu: 500m, memory: 1Gi}
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/casty}
            - {name: tls, mountPath: /etc/casty, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: tls
          secret: {secretName: casty-tls, defaultMode: 0440}
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
