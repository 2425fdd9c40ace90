# API nodes and workers. Overlays add the Secret `kvcore` with the settings.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - node.yaml
  - worker.yaml
  - migrate.yaml
  - autoscalers.yaml
  - network-policy.yaml
patches:
  - path: pod.yaml
    target: {kind: Deployment|Job}
images:
  - {name: kvcore, newTag: 0.9.0}
