# Only these may connect: namespaces labelled kvcore-client=true, the gateway, Prometheus and the backup.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: kvcore
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: kvcore}
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector:
            matchLabels: {kvcore-client: "true"}
        - namespaceSelector:
            matchExpressions:
              - {key: kubernetes.io/metadata.name, operator: In, values: [envoy-gateway-system, monitoring]}
        - podSelector:
            matchLabels: {app.kubernetes.io/component: kvcore-backup}
      ports:
        - {port: http}
