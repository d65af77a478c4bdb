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
  - Start:
      - Tutorial: tutorial.md
      - Install: install.md
      - Moving from Celery: how-to/move-from-celery.md
      - The life of an operation: states.md
      - Example shop: example.md
      - Troubleshooting: troubleshooting.md
  - How-to:
      - Background jobs: how-to/background-jobs.md
      - Retries: how-to/retries.md
      - Schedules: how-to/schedules.md
      - Order and concurrency: how-to/priorities.md
      - Merging jobs: how-to/unique.md
      - Rates and load: load.md
      - Calling a service: how-to/call-a-service.md
      - Steps: how-to/steps.md
      - Idempotent endpoints: how-to/endpoint.md
      - Webhooks: how-to/webhooks.md
      - Clients: how-to/client.md
      - Tenants and middleware: how-to/middleware.md
      - Leases: how-to/leases.md
      - Caching: how-to/caching.md
      - Testing: how-to/testing.md
      - Recipes: how-to/recipes.md
  - Production:
      - Deploying: deploy.md
      - Upgrading: upgrading.md
      - Admin: operators.md
      - Brokers and workers: brokers.md
      - Logs and traces: logs.md
      - Security: security.md
      - Scaling: scaling.md
      - PgBouncer: pooler.md
      - Runbook:
          - runbook/README.md
          - runbook/backlog.md
          - runbook/bad-deploy.md
          - runbook/dead-letters.md
          - runbook/drift.md
          - runbook/leases.md
          - runbook/outage.md
          - runbook/restore.md
          - runbook/retry-storm.md
          - runbook/stale-cache.md
  - Explanation:
      - Guarantees: guarantees.md
      - Architecture: architecture.md
      - Performance: performance.md
      - Cache consistency: cache.md
      - Payments: payments.md
      - Design decisions: decisions.md
  - Reference:
      - reference/README.md
      - Interfaces:
          - Python: reference/python.md
          - REST: reference/rest.md
          - Browser client: reference/client.md
          - Commands: reference/commands.md
          - Settings: reference/settings.md
          - System checks: reference/checks.md
          - Metrics: reference/metrics.md
      - Behaviour:
          - reference/jobs.md
          - reference/handlers.md
          - reference/celery.md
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
      - The project:
          - Stability: stability.md
          - reference/deprecated.md
          - reference/earlier-upgrades.md
          - reference/hooks.md
          - reference/benchmark.md
          - reference/shop.md
          - reference/sandbox.md
      - Glossary: reference/glossary.md
