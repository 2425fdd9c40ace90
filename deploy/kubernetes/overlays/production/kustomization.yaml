# kvcore with your own Redis, RabbitMQ and database. docs/deploy/kubernetes.md says how to create the files in secrets/.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: kvcore
resources:
  - namespace.yaml
  - ../../base
  - backup.yaml
# Each change of a file creates a Secret with a new name. The label lets `kubectl apply --prune` delete the old Secrets.
generatorOptions:
  labels: {app.kubernetes.io/component: kvcore-secret}
secretGenerator:
  - name: kvcore
    files:
      - kvcore.toml
      - secrets/tokens.toml
      - secrets/redis
      - secrets/rabbitmq
      - secrets/database
      - secrets/database-ca.crt
  - name: kvcore-backup
    files: [secrets/backup-token]
images:
  - {name: kvcore, newName: registry.example.com/kvcore, newTag: 0.9.0}
