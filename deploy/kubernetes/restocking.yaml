# Workers for the shop's tasks alone. Its probes need SEKALI_ALIVE_PATH, which the image sets.
apiVersion: apps/v1
kind: Deployment
metadata: {name: restocking}
spec:
  replicas: 2
  selector: {matchLabels: {app: sekali, role: restocking}}
  # An old pod ends only when a new one has started and stayed up, so a release that crashes stops.
  strategy: {rollingUpdate: {maxUnavailable: 0, maxSurge: 25%}}
  minReadySeconds: 30
  template:
    metadata: {labels: {app: sekali, role: restocking}}
    spec:
      # Longer than SUPPLIER_TIMEOUT, since Celery lets running tasks end.
      terminationGracePeriodSeconds: 30
      containers:
        - name: sekali
          args: [restocking]
          startupProbe:
            exec: {command: [sh, -c, 'test "$(find "$SEKALI_ALIVE_PATH" -mmin -1)"']}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 60
          # It asks no server, since a restart would not bring that back.
          livenessProbe:
            exec: {command: [sh, -c, 'test "$(find "$SEKALI_ALIVE_PATH" -mmin -2)"']}
            periodSeconds: 30
            timeoutSeconds: 5
          resources:
            requests: {cpu: 100m, memory: 384Mi}
            limits: {memory: 1Gi}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: restocking}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: sekali, role: restocking}}
