# The servers have their own namespace, because not all of their pods meet the level `restricted`.
apiVersion: v1
kind: Namespace
metadata:
  name: kvcore-servers
  labels:
    pod-security.kubernetes.io/enforce: baseline
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: servers
spec:
  podSelector: {}
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector:
            matchExpressions:
              - key: kubernetes.io/metadata.name
                operator: In
                values: [kvcore, kvcore-servers, monitoring, ot-operators, rabbitmq-system, cockroach-operator-system]
