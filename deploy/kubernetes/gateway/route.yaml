# Clients outside the cluster reach these paths. /admin and /metrics are missing on purpose.
# The gateway must not repeat a PUT, PATCH, POST or DELETE: a repeated write can bring an old value back.
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: kvcore
spec:
  parentRefs:
    - {name: kvcore}
  rules:
    # Older versions of the Gateway API allow only 8 matches in a rule.
    - matches:
        - path: {type: Exact, value: /batch}
        - path: {type: PathPrefix, value: /deletions}
        - path: {type: PathPrefix, value: /history}
        - path: {type: Exact, value: /keys}
        - path: {type: PathPrefix, value: /kv}
        - path: {type: Exact, value: /raw}
        - path: {type: Exact, value: /undo}
      timeouts: {request: 30s}
      backendRefs:
        - {name: kvcore, port: 80}
    - matches:
        - path: {type: Exact, value: /}
        - path: {type: Exact, value: /cache/stats}
        - path: {type: PathPrefix, value: /console}
        - path: {type: PathPrefix, value: /docs}
        - path: {type: PathPrefix, value: /health}
        - path: {type: PathPrefix, value: /problems}
        - path: {type: Exact, value: /whoami}
      timeouts: {request: 30s}
      backendRefs:
        - {name: kvcore, port: 80}
    - matches:
        - path: {type: Exact, value: /changes}
      timeouts: {request: 0s} # no limit, because an event stream never ends
      backendRefs:
        - {name: kvcore, port: 80}
