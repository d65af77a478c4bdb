# The ingress must buffer requests and responses, as those based on nginx do (deploy/README.md).
apiVersion: apps/v1
kind: Deployment
metadata: {name: api}
spec:
  selector: {matchLabels: {app: sekali, role: api}}
  strategy: {rollingUpdate: {maxUnavailable: 0, maxSurge: 1}}
  template:
    metadata: {labels: {app: sekali, role: api}}
    spec:
      # Longer than the sleep below and SEKALI_SHUTDOWN_GRACE.
      terminationGracePeriodSeconds: 30
      containers:
        - name: sekali
          args: [api, --processes, "2"]
          ports: [{name: http, containerPort: 8000}]
          # A proxy needs some seconds to learn that this pod takes no new requests.
          lifecycle: {preStop: {exec: {command: [sleep, "5"]}}}
          startupProbe: {httpGet: {path: /healthz, port: http}, periodSeconds: 2, failureThreshold: 30}
          # Gunicorn replaces a stuck process itself, and a restart does not help with busy threads.
          livenessProbe: {tcpSocket: {port: http}, periodSeconds: 10, timeoutSeconds: 5}
          # Not /readyz: without a broker the API still accepts, and without a database its own answer
          # says when to come back.
          readinessProbe: {httpGet: {path: /healthz, port: http}, periodSeconds: 5, timeoutSeconds: 5}
          resources:
            requests: {cpu: "1", memory: 384Mi}
            limits: {memory: 768Mi}
---
apiVersion: v1
kind: Service
metadata: {name: api}
spec:
  selector: {app: sekali, role: api}
  ports: [{name: http, port: 80, targetPort: http}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: api}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: sekali, role: api}}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: api}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: api}
  minReplicas: 2
  maxReplicas: 10
  metrics:
    - type: Resource
      resource: {name: cpu, target: {type: Utilization, averageUtilization: 70}}
