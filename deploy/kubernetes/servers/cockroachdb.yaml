apiVersion: crdb.cockroachlabs.com/v1alpha1
kind: CrdbCluster
metadata:
  name: cockroachdb
spec:
  nodes: 3
  image: {name: "cockroachdb/cockroach:v25.4.18"}
  tlsEnabled: true # the operator issues the certificates
  dataStore:
    pvc:
      spec:
        accessModes: [ReadWriteOnce]
        volumeMode: Filesystem
        resources:
          requests: {storage: 100Gi}
  resources:
    requests: {cpu: "2", memory: 8Gi}
    limits: {cpu: "2", memory: 8Gi}
  # Needs the operator's feature gate TopologySpreadRules. A required anti-affinity would block each update, because
  # the job that checks a new image gets these rules too, and would find no zone without a server.
  topologySpreadConstraints:
    - topologyKey: topology.kubernetes.io/zone
      maxSkew: 1
      whenUnsatisfiable: DoNotSchedule
      labelSelector:
        matchLabels: {app.kubernetes.io/instance: cockroachdb}
