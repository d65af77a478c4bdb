# For the configuration of Prometheus Adapter. Kinds that are paused need no workers.
externalRules:
  - seriesQuery: sekali_operations_worker_wait_seconds
    resources: {namespaced: false}
    metricsQuery: max(sekali_operations_worker_wait_seconds and on (kind) sekali_kind_paused == 0) or vector(0)
