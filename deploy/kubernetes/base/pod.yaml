# kustomization.yaml merges this into both Deployments and the Job.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: any
spec:
  template:
    spec:
      automountServiceAccountToken: false
      # For the Service kvcore, Kubernetes would add variables such as KVCORE_PORT, which kvcore would take for settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: kvcore
          image: kvcore
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: settings, mountPath: /etc/kvcore, readOnly: true}
            - {name: temporary, mountPath: /tmp}
      volumes:
        - name: settings
          secret: {secretName: kvcore, defaultMode: 0440}
        - name: temporary
          emptyDir: {sizeLimit: 64Mi}
