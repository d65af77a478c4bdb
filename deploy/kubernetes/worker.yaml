# For a group of queues of its own, copy the Deployment and add the arguments --queues NAME,NAME.
# An operation's queue is sekali.op.NAME. If its calls mostly wait, add --pool threads --concurrency 50.
apiVersion: apps/v1
kind: Deployment
metadata: {name: worker}
spec:
  selector: {matchLabels: {app: sekali, role: worker}}
  # An old pod ends only when a new one has started and stayed up, so a release that crashes stops.
  strategy: {rollingUpdate: {maxUnavailable: 0, maxSurge: 25%}}
  minReadySeconds: 30
  template:
    metadata: {labels: {app: sekali, role: worker}}
    spec:
      # Longer than the longest time limit, since Celery lets running calls end.
      terminationGracePeriodSeconds: 120
      containers:
        - name: sekali
          args: [worker, --concurrency, "4"]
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
            requests: {cpu: "1", memory: 768Mi}
            # Four children of SEKALI_CHILD_MEMORY, and the main process.
            limits: {memory: 2Gi}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: worker}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: sekali, role: worker}}
---
# By the age of the oldest job: twice the age, twice the workers. Prometheus Adapter offers the
# metric with the rule in prometheus-adapter.yaml.
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: worker}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: worker}
  minReplicas: 2
  maxReplicas: 20
  metrics:
    - type: External
      external:
        metric: {name: sekali_operations_worker_wait_seconds}
        target: {type: Value, value: "30"}
  behavior:
    # A new worker takes time to start, so do not end workers too eagerly.
    scaleDown: {stabilizationWindowSeconds: 600}
