# Redis with Sentinel, RabbitMQ and CockroachDB from their operators, with one server of each kind in each of three zones.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: kvcore-servers
resources:
  - namespace.yaml
  - redis.yaml
  - rabbitmq.yaml
  - cockroachdb.yaml
