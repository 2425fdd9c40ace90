apiVersion: apps/v1
kind: Deployment
metadata:
  name: kvcore-node
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: kvcore, app.kubernetes.io/component: kvcore-node}
  # An old pod stops only when a new pod is ready. So settings that cannot reach the store stall the rollout.
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  template:
    metadata:
      labels: {app.kubernetes.io/name: kvcore, app.kubernetes.io/component: kvcore-node}
    spec:
      # Longer than http.drain_s and http.shutdown_s together. A preStop hook is not needed: a node drains after SIGTERM.
      terminationGracePeriodSeconds: 40
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels: {app.kubernetes.io/component: kvcore-node}
      containers:
        - name: kvcore
          args: [serve]
          ports:
            - {name: http, containerPort: 8000}
          readinessProbe:
            httpGet: {path: /health/ready, port: http}
            periodSeconds: 2
            failureThreshold: 2
          livenessProbe:
            httpGet: {path: /health/live, port: http}
            initialDelaySeconds: 60
            timeoutSeconds: 5
          # A node uses one core. A CPU limit would only slow it down.
          resources:
            requests: {cpu: "1", memory: 768Mi}
            limits: {memory: 2Gi}
---
apiVersion: v1
kind: Service
metadata:
  name: kvcore
spec:
  selector: {app.kubernetes.io/component: kvcore-node}
  ports:
    - {name: http, port: 80, targetPort: http}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kvcore-node
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow # a pod that never becomes ready must not block the drain of its machine
  selector:
    matchLabels: {app.kubernetes.io/component: kvcore-node}
