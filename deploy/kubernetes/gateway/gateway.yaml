# There is no listener for plain HTTP, because clients would send their tokens to it.
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata:
  name: kvcore
spec:
  gatewayClassName: eg # one of `kubectl get gatewayclass`
  listeners:
    - name: https
      hostname: kvcore.example.com
      port: 443
      protocol: HTTPS
      tls:
        mode: Terminate
        certificateRefs: [{name: kvcore-tls}]
