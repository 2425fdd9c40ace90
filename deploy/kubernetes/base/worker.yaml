apiVersion: apps/v1
kind: Deployment
metadata:
  name: kvcore-worker
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: kvcore, app.kubernetes.io/component: kvcore-worker}
  # An old pod stops only when a new pod is ready. So settings that cannot reach the store stall the rollout.
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  template:
    metadata:
      labels: {app.kubernetes.io/name: kvcore, app.kubernetes.io/component: kvcore-worker}
    spec:
      terminationGracePeriodSeconds: 20 # longer than worker.shutdown_s
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/component: kvcore-worker}
      containers:
        - name: kvcore
          args: [worker]
          ports:
            - {name: http, containerPort: 8001}
          readinessProbe:
            httpGet: {path: /health/ready, port: http}
            periodSeconds: 2
          livenessProbe:
            httpGet: {path: /health/live, port: http}
            initialDelaySeconds: 60
            timeoutSeconds: 5
          resources:
            requests: {cpu: 500m, memory: 256Mi}
            limits: {memory: 1Gi}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kvcore-worker
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow # a pod that never becomes ready must not block the drain of its machine
  selector:
    matchLabels: {app.kubernetes.io/component: kvcore-worker}
