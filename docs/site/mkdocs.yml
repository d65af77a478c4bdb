site_name: Sekali
docs_dir: ..
site_dir: ../../.local/site
exclude_docs: /site/
use_directory_urls: false
hooks: [hooks.py]
validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn
theme:
  name: material
  font: false
  features: [content.code.copy, navigation.footer, navigation.sections, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, primary: teal}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, primary: teal}
markdown_extensions:
  - pymdownx.superfences
  - sane_lists
  - toc: {permalink: true, toc_depth: 3}
nav:
  - Home: README.md
  - Install: install.md
  - I have Celery tasks:
      - Tutorial: celery-tutorial.md
      - Moving your project: adopt.md
      - From a POST to a task: how-to/task-endpoint.md
      - The exact rules: reference/celery.md
  - I am writing new jobs:
      - Tutorial: tutorial.md
      - Background jobs: operations/declaring.md
      - Retries: guides/retries.md
      - Schedules: operations/schedules.md
      - Order and concurrency: how-to/priorities.md
      - Merging jobs: guides/merging.md
      - Batches: how-to/batches.md
      - Rates and load: load.md
      - Calling a service: guides/services.md
      - Steps: guides/steps.md
      - Idempotent endpoints: guides/endpoints.md
      - Webhooks: guides/webhooks.md
      - Clients: how-to/client.md
      - Tenants and middleware: guides/tenants.md
      - Leases: guides/leases.md
      - Caching: guides/cache.md
      - Testing: guides/testing.md
      - Recipes: operations/signals.md
  - Running Sekali:
      - Guarantees: guarantees.md
      - States: states.md
      - Admin: operators.md
      - Without an admin: reference/console.md
      - Troubleshooting: troubleshooting.md
      - Deploying: deploy.md
      - Upgrading: upgrading.md
      - Logs and traces: monitoring.md
      - Security: reference/security.md
      - Scaling: reference/scaling.md
      - Performance: performance.md
      - Runbook:
          - runbook/README.md
          - runbook/backlog.md
          - runbook/bad-deploy.md
          - runbook/beat.md
          - runbook/dead-letters.md
          - runbook/deployments.md
          - runbook/drift.md
          - runbook/hanging-task.md
          - runbook/one-customer.md
          - runbook/wrong-result.md
          - runbook/run-by-hand.md
          - runbook/leases.md
          - runbook/no-worker.md
          - runbook/outage.md
          - runbook/pause.md
          - runbook/restore.md
          - runbook/retry-storm.md
          - runbook/slow-tasks.md
          - runbook/stale-cache.md
          - runbook/table-size.md
          - runbook/unclaimed-calls.md
  - Reference:
      - Interfaces:
          - Python: reference/python.md
          - REST: reference/rest.md
          - Browser client: reference/client.md
          - Commands: reference/commands.md
          - Settings: reference/settings.md
          - System checks: reference/checks.md
          - Metrics: reference/metrics.md
      - Behaviour:
          - reference/features.md
          - reference/jobs.md
          - reference/handlers.md
          - reference/values.md
          - reference/steps.md
          - reference/schedules.md
          - reference/endpoints.md
          - reference/middleware.md
          - reference/locks.md
          - reference/testing.md
          - reference/limits.md
      - Running Sekali:
          - reference/installation.md
          - reference/workers.md
          - reference/servers.md
          - reference/admin.md
          - reference/logs.md
          - reference/deprecated.md
          - reference/earlier-upgrades.md
      - Glossary: reference/glossary.md
  - The example shop:
      - example/README.md
      - example/payments.md
      - example/deploy.md
      - Reference: example/reference.md
  - For contributors:
      - architecture.md
      - decisions.md
      - reference/hooks.md
      - reference/benchmark.md
