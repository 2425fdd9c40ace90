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
  # Small enough for 2 cores, and below the requests of the servers, so that starting pods cannot starve the servers.
  - target: {kind: Deployment|Job}
    patch: |
      - op: replace
        path: /spec/template/spec/containers/0/resources/requests
        value: {cpu: 50m, memory: 192Mi}
