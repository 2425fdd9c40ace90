# At 50 % CPU, two zones can take over the load of the third. Before you raise a maximum, count the connections: docs/deploy/capacity.md.
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: kvcore-node
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: kvcore-node}
  minReplicas: 3
  maxReplicas: 12
  metrics:
    - type: Resource
      resource:
        name: cpu
        target: {type: Utilization, averageUtilization: 50}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: kvcore-worker
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: kvcore-worker}
  minReplicas: 2
  maxReplicas: 6
  metrics:
    - type: Resource
      resource:
        name: cpu
        target: {type: Utilization, averageUtilization: 50}
