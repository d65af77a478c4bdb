apiVersion: apps/v1
kind: Deployment
metadata: {name: dispatcher}
spec:
  replicas: 2
  selector: {matchLabels: {app: sekali, role: dispatcher}}
  # An old pod ends only when a new one has started and stayed up, so a release that crashes stops.
  strategy: {rollingUpdate: {maxUnavailable: 0, maxSurge: 25%}}
  minReadySeconds: 30
  template:
    metadata: {labels: {app: sekali, role: dispatcher}}
    spec:
      containers:
        - name: sekali
          args: [dispatcher]
          startupProbe:
            exec: {command: [sh, -c, 'test "$(find "$SEKALI_ALIVE_PATH" -mmin -1)"']}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 60
          # A round may take long, and while PostgreSQL is frozen it has no end.
          livenessProbe:
            exec: {command: [sh, -c, 'test "$(find "$SEKALI_ALIVE_PATH" -mmin -5)"']}
            periodSeconds: 30
            timeoutSeconds: 5
          resources:
            requests: {cpu: 100m, memory: 160Mi}
            limits: {memory: 512Mi}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: dispatcher}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: sekali, role: dispatcher}}
