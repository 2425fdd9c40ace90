# Serves Redis clients on port 6380 of the Service kvcore. See docs/deploy/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - patch: |
      apiVersion: apps/v1
      kind: Deployment
      metadata: {name: kvcore-node}
      spec:
        template:
          spec:
            containers:
              - name: kvcore
                env:
                  - {name: KVCORE_PLUGINS__RESP__PORT, value: "6380"}
                ports:
                  - {name: resp, containerPort: 6380}
  - target: {kind: Service, name: kvcore}
    patch: |
      - op: add
        path: /spec/ports/-
        value: {name: resp, port: 6380, targetPort: resp}
  # The gateway, Prometheus and the backup need only HTTP.
  - target: {kind: NetworkPolicy, name: kvcore}
    patch: |
      - op: add
        path: /spec/ingress/-
        value:
          from:
            - namespaceSelector:
                matchLabels: {kvcore-client: "true"}
          ports:
            - {port: resp}
