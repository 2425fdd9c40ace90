# Exports all keys each night. Files are named after the weekday, so the last seven are kept.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: kvcore-backup
spec:
  schedule: "0 3 * * *"
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      activeDeadlineSeconds: 21600 # a stuck export must not block the next one
      template:
        metadata:
          labels: {app.kubernetes.io/name: kvcore, app.kubernetes.io/component: kvcore-backup}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            fsGroup: 10001
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: kvcore
              image: kvcore
              workingDir: /backup
              command: [sh, -c, 'exec kvctl export --url http://kvcore --token-file /token/backup-token --output "$(date +%a).jsonl.zst"']
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              resources:
                requests: {cpu: 500m, memory: 256Mi}
                limits: {memory: 1Gi}
              volumeMounts:
                - {name: backup, mountPath: /backup}
                - {name: token, mountPath: /token, readOnly: true}
          volumes:
            - name: backup
              persistentVolumeClaim: {claimName: kvcore-backup}
            - name: token
              secret: {secretName: kvcore-backup, defaultMode: 0440}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: kvcore-backup
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 100Gi}
