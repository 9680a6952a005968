# Restricts who can connect to the pods of statefulset.yaml. See ../operations/kubernetes.md for instructions.

apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: casty
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: casty}
  policyTypes: [Ingress]
  ingress:
    # The other members, and labeled clients and workers in the same namespace.
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: casty}
        - podSelector:
            matchLabels: {casty-client: "true"}
      ports:
        - {port: cluster}
    # Prometheus. The probes need no rule, because Kubernetes always allows traffic from a pod's own machine.
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
          podSelector:
            matchLabels: {app.kubernetes.io/name: prometheus}
      ports:
        - {port: http}
