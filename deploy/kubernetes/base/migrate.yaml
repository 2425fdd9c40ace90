# Creates or updates the database schema. A Job cannot be changed, so delete it before you apply a new image or new settings.
apiVersion: batch/v1
kind: Job
metadata:
  name: kvcore-migrate
  labels: {app.kubernetes.io/component: kvcore-migrate}
spec:
  backoffLimit: 10 # retries for about half an hour, because the database may still be starting
  template:
    metadata:
      labels: {app.kubernetes.io/name: kvcore, app.kubernetes.io/component: kvcore-migrate}
    spec:
      restartPolicy: Never
      containers:
        - name: kvcore
          args: [store, migrate]
          resources:
            requests: {cpu: 100m, memory: 192Mi}
            limits: {memory: 512Mi}
