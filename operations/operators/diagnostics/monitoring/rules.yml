# Alerts for the metrics of `manage.py exporter` (docs/reference/metrics.md).
# tests/deploy/test_alerts.py has a case for each that fires, and one that does not.
groups:
  - name: sekali-queue
    rules:
      # Not for retries that are not due, a long attempt, or an outage that has its own alert.
      - alert: SekaliQueueNotDraining
        expr: |
          sekali_operations_startable > 0
          and on (kind) sum by (kind) (increase(sekali_attempts_total[10m])) == 0
          and on (kind) sekali_kind_paused == 0
          unless on (kind) max_over_time(sekali_operations_running[10m]) > 0
          unless on (kind) (
            sekali_kind_dependency and on (dependency) sekali_breaker_state{state="closed"} == 0
          )
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} operations of {{ $labels.kind }} wait, and no attempt has ended for 10 minutes."
          runbook_url: "{{ $externalLabels.runbook }}/backlog.md"
      # A Celery queue has this series only while it has a worker or a waiting call.
      - alert: SekaliNoConsumers
        expr: sekali_consumers == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "No worker takes messages from {{ $labels.queue }}."
          runbook_url: "{{ $externalLabels.runbook }}/no-worker.md"
      - alert: SekaliOldestOperation
        expr: sekali_operations_worker_wait_seconds > 300 and on (kind) sekali_kind_paused == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "An operation of {{ $labels.kind }} has waited for {{ $value | humanizeDuration }}."
          runbook_url: "{{ $externalLabels.runbook }}/backlog.md"
      - alert: SekaliBacklogGrowing
        expr: sekali_operations_startable > 1000 and deriv(sekali_operations_startable[15m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} operations of {{ $labels.kind }} wait for a worker, and their number grows."
          runbook_url: "{{ $externalLabels.runbook }}/backlog.md"
      # The histogram includes waits for a pause, a rate or a resource. The gauge leaves them out.
      - alert: SekaliQueueWait
        expr: |
          histogram_quantile(0.95, sum by (kind, le) (rate(sekali_queue_wait_seconds_bucket[10m]))) > 60
          unless on (kind) max_over_time(sekali_operations_worker_wait_seconds[10m]) <= 60
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One in 20 messages of {{ $labels.kind }} waits for {{ $value | humanizeDuration }} or longer."
          runbook_url: "{{ $externalLabels.runbook }}/backlog.md"
      - alert: SekaliDispatcherSilent
        expr: sekali_dispatcher_silent_seconds > 90
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No dispatcher has reached both the database and the broker for {{ $value | humanizeDuration }}."
          runbook_url: "{{ $externalLabels.runbook }}/outage.md"
      - alert: SekaliBeatStopped
        expr: sekali_beat_stopped == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Celery's beat is down, or cannot reach the database."
          runbook_url: "{{ $externalLabels.runbook }}/beat.md"
      - alert: SekaliScheduleOverdue
        expr: sekali_schedules_overdue > 0 unless sekali_beat_stopped == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} schedules have missed a call."
          runbook_url: "{{ $externalLabels.runbook }}/beat.md"
      - alert: SekaliCallsStranded
        expr: sekali_calls_stranded > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} calls wait for a deployment that is not running."
          runbook_url: "{{ $externalLabels.runbook }}/deployments.md"

  - name: sekali-attempts
    rules:
      - alert: SekaliTaskHanging
        expr: sekali_attempts_hanging > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} attempts of {{ $labels.kind }} run far longer than usual."
          runbook_url: "{{ $externalLabels.runbook }}/hanging-task.md"
      # The share of each kind, since many attempts of others would hide it. Two windows: the long
      # one says that it matters, the short one that it still goes on. Retries that name no dependency
      # raise it for their kind. Those without a category had no error, as when a task polls.
      - alert: SekaliRetryStorm
        expr: |
          max by (dependency) (
            sum by (kind, dependency) (rate(sekali_attempts_total{outcome="retry", dependency!=""}[30m]))
              / on (kind) group_left sum by (kind) (rate(sekali_attempts_total[30m]))
          ) > 0.2
          and on (dependency) max by (dependency) (
            sum by (kind, dependency) (rate(sekali_attempts_total{outcome="retry", dependency!=""}[5m]))
              / on (kind) group_left sum by (kind) (rate(sekali_attempts_total[5m]))
          ) > 0.2
          and on (dependency)
            sum by (dependency) (increase(sekali_attempts_total{outcome="retry", dependency!=""}[30m])) > 10
          unless on (dependency) max_over_time(sekali_held_values[30m]) > 0
          or
          sum by (kind) (rate(sekali_attempts_total{outcome="retry", dependency="", category!=""}[30m]))
            / sum by (kind) (rate(sekali_attempts_total[30m])) > 0.2
          and sum by (kind) (rate(sekali_attempts_total{outcome="retry", dependency="", category!=""}[5m]))
            / sum by (kind) (rate(sekali_attempts_total[5m])) > 0.2
          and sum by (kind) (increase(sekali_attempts_total{outcome="retry", dependency="", category!=""}[30m])) > 10
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the attempts of {{ if $labels.kind }}{{ $labels.kind }} fail{{ else }}a kind fail at {{ $labels.dependency }}{{ end }} and are retried."
          runbook_url: "{{ $externalLabels.runbook }}/retry-storm.md"
      - alert: SekaliBreakerOpen
        expr: sekali_breaker_state{state="closed"} == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The circuit breaker of {{ $labels.dependency }} has not been closed for 5 minutes."
          runbook_url: "{{ $externalLabels.runbook }}/retry-storm.md"
      - alert: SekaliCommonOutage
        expr: max(sekali_problems{check="held values"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "A dependency with per fails for most of its active values, or doctor cannot check them."
          runbook_url: "{{ $externalLabels.runbook }}/retry-storm.md"
      - alert: SekaliRetryBudgetSpent
        expr: sekali_retry_budget_left < 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Retries that call {{ $labels.dependency }} wait, since their budget is spent."
          runbook_url: "{{ $externalLabels.runbook }}/retry-storm.md"
      - alert: SekaliRunTime
        expr: |
          histogram_quantile(0.95, sum by (kind, le) (rate(sekali_attempt_seconds_bucket[10m])))
            > 3 * histogram_quantile(0.95, sum by (kind, le) (rate(sekali_attempt_seconds_bucket[1d])))
          and
          histogram_quantile(0.95, sum by (kind, le) (rate(sekali_attempt_seconds_bucket[10m]))) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Attempts of {{ $labels.kind }} take three times as long as usual: {{ $value | humanizeDuration }} (p95)."
          runbook_url: "{{ $externalLabels.runbook }}/backlog.md"
      - alert: SekaliWorkersLost
        expr: sum by (kind) (increase(sekali_attempts_total{outcome="lost"}[15m])) > 5
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanize }} attempts of {{ $labels.kind }} lost their worker in 15 minutes."
          runbook_url: "{{ $externalLabels.runbook }}/bad-deploy.md"

  - name: sekali-dead-letters
    rules:
      - alert: SekaliDeadLettersGrowing
        expr: sum by (kind, category) (increase(sekali_dead_letters_total{category!="drift"}[15m])) > 10
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanize }} new dead letters in 15 minutes: {{ $labels.kind }} {{ $labels.category }}."
          runbook_url: "{{ $externalLabels.runbook }}/dead-letters.md"
      - alert: SekaliDeadLetterUnreviewed
        expr: sekali_dead_letters_oldest_seconds > 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A dead letter has waited for a decision for {{ $value | humanizeDuration }}."
          runbook_url: "{{ $externalLabels.runbook }}/dead-letters.md"
      - alert: SekaliReplayRunPaused
        expr: sum by (action) (sekali_replay_runs{state="paused"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} {{ $labels.action }} runs are paused and wait for a person."
          runbook_url: "{{ $externalLabels.runbook }}/dead-letters.md"
      - alert: SekaliDriftFound
        expr: sum by (kind) (increase(sekali_dead_letters_total{category="drift"}[1h])) > 0
        labels: {severity: critical}
        annotations:
          summary: "The data of {{ $labels.kind }} and of another service disagree."
          runbook_url: "{{ $externalLabels.runbook }}/drift.md"

  - name: sekali-leases-and-cache
    rules:
      - alert: SekaliLeaseOld
        expr: sekali_leases_oldest_seconds > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A lease has been held for {{ $value | humanizeDuration }}."
          runbook_url: "{{ $externalLabels.runbook }}/leases.md"
      - alert: SekaliLeaseLost
        expr: increase(sekali_leases_lost_total{reason="expired"}[15m]) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} leases expired in 15 minutes while they were in use."
          runbook_url: "{{ $externalLabels.runbook }}/leases.md"
      - alert: SekaliStaleWrite
        expr: increase(sekali_stale_writes_refused_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "A process that had lost its lease tried to write. The write was refused."
          runbook_url: "{{ $externalLabels.runbook }}/leases.md"
      - alert: SekaliInvalidationsLate
        expr: sekali_cache_invalidations_oldest_seconds > 60
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "An invalidation of the cache has waited for {{ $value | humanizeDuration }}."
          runbook_url: "{{ $externalLabels.runbook }}/stale-cache.md"
      - alert: SekaliCacheWrong
        expr: sum by (entry) (increase(sekali_cache_mismatches_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Cached values of {{ $labels.entry }} differed from the database."
          runbook_url: "{{ $externalLabels.runbook }}/stale-cache.md"

  - name: sekali-platform
    rules:
      - alert: SekaliServerErrors
        expr: |
          sum(rate(sekali_http_requests_total{status=~"5.."}[5m]))
            > 0.01 * sum(rate(sekali_http_requests_total[5m]))
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanize }} requests per second get a server error."
          runbook_url: "{{ $externalLabels.runbook }}/bad-deploy.md"
      - alert: SekaliOutcomeUnknown
        expr: sekali_requests_outcome_unknown > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} requests may have had effects, and their keys wait for a decision."
          runbook_url: "{{ $externalLabels.runbook }}/requests.md"
      # One alert for all checks, since an outage makes many of them fail. It leaves out those that
      # have an alert above, and pauses, which "paused queues" and "operations" report.
      - alert: SekaliProblemFound
        expr: |
          count(max by (check) (sekali_problems{
            check!~"workers|unserved queues|dispatcher|schedules|deployments|hanging tasks",
            check!~"dead letters|causes|replay runs|unknown outcomes",
            check!~"leases|invalidations|dependencies|held values|operations|paused queues"
          }) > 0)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} checks of manage.py doctor report a problem."
          runbook_url: "{{ $externalLabels.runbook }}/README.md"
      - alert: SekaliMetricsAbsent
        expr: absent(sekali_source_up) or sekali_source_up == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The exporter is down, or cannot read {{ $labels.source }}. Other alerts may be blind."
          runbook_url: "{{ $externalLabels.runbook }}/outage.md"
