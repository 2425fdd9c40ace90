# kvcore with one Redis, one RabbitMQ and one PostgreSQL, to try it on kind or minikube. Nothing is stored on a disk.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: kvcore-trial
resources:
  - ../../base
  - servers.yaml
secretGenerator:
  - name: kvcore
    files: [kvcore.toml]
patches:
  - target: {kind: HorizontalPodAutoscaler}
    patch: |
      - {op: replace, path: /spec/maxReplicas, value: 3}
  - target: {kind: Deployment}
    patch: |
      - op: replace
        path: /spec/template/spec/containers/0/resources/requests
        value: {cpu: 100m, memory: 192Mi}
