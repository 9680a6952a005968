# A single Casty node that restores itself onto an empty volume. See ../operations/restore-runbooks.md for instructions.

apiVersion: v1
kind: Service
metadata:
  name: casty
  labels: {app.kubernetes.io/name: casty}
spec:
  clusterIP: None
  selector: {app.kubernetes.io/name: casty}
  ports:
    - {name: cluster, port: 8001}
    - {name: http, port: 9400}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: casty
spec:
  serviceName: casty
  replicas: 1
  selector:
    matchLabels: {app.kubernetes.io/name: casty}
  template:
    metadata:
      labels: {app.kubernetes.io/name: casty}
    spec:
      automountServiceAccountToken: false
      # A graceful shutdown takes up to `shutdown_timeout` (10 by default) plus 40 seconds.
      terminationGracePeriodSeconds: 60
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
          command: [sh, -ec]
          args:
            - |
              # A second replica would find its volume empty, and take the archive from the first.
              if [ "${CASTY_NODE_ID##*-}" != 0 ]; then
                echo "$CASTY_NODE_ID: this StatefulSet is for a single node; set replicas to 1" >&2
                exit 78
              fi
              casty restore "$CASTY_ARCHIVE" "$CASTY_PERSISTENCE_DIR" --node-id "$CASTY_NODE_ID" \
                --if-missing --take-over --resume
              exec casty node
          env:
            - name: CASTY_NODE_ID
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - {name: DOMAIN, value: casty.$(NAMESPACE).svc}
            - {name: CASTY_ADVERTISE, value: "$(CASTY_NODE_ID).$(DOMAIN):8001"}
            - {name: CASTY_EXPECTED_CLUSTER_SIZE, value: "1"}
            - {name: CASTY_HOST, value: 0.0.0.0}
            - {name: CASTY_PORT, value: "8001"}
            - {name: CASTY_HTTP, value: "0.0.0.0:9400"}
            - {name: CASTY_PERSISTENCE_DIR, value: /var/lib/casty/data}
            - {name: CASTY_TLS_CERT, value: /etc/casty/node.pem}
            - {name: CASTY_TLS_KEY, value: /etc/casty/node.key}
            - {name: CASTY_TLS_CA, value: /etc/casty/ca.pem}
          # CASTY_ARCHIVE and the bucket's credentials.
          envFrom:
            - secretRef: {name: casty-archive}
          ports:
            - {name: cluster, containerPort: 8001}
            - {name: http, containerPort: 9400}
          # Allow an hour for the restore, which starts over if the probe kills it.
          startupProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 2
            failureThreshold: 1800
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 2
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
