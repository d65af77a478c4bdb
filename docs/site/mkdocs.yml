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
      - Example shop: example.md
  - How-to:
      - Background jobs: how-to/background-jobs.md
      - Idempotent endpoints: how-to/endpoint.md
      - Calling a service: how-to/call-a-service.md
      - Schedules: how-to/schedules.md
      - Steps: how-to/steps.md
      - Recipes: how-to/recipes.md
      - Tenants and middleware: how-to/middleware.md
      - Webhooks: how-to/webhooks.md
      - Leases: how-to/leases.md
      - Caching: how-to/caching.md
      - Testing: how-to/testing.md
      - Clients: how-to/client.md
      - Moving from Celery: how-to/move-from-celery.md
  - Production:
      - Deploying: deploy.md
      - Upgrading: upgrading.md
      - Admin: operators.md
      - Brokers and Flower: brokers.md
      - Limiting load: load.md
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
  - Reference:
      - Python: reference/python.md
      - Values: reference/values.md
      - REST: reference/rest.md
      - Browser client: reference/client.md
      - Commands: reference/commands.md
      - Settings: reference/settings.md
      - Metrics: reference/metrics.md
      - Sandbox: reference/sandbox.md
      - Hooks into libraries: reference/hooks.md
      - Glossary: reference/glossary.md
      - Stability: stability.md
  - Explanation:
      - Architecture: architecture.md
      - Guarantees: guarantees.md
      - Performance: performance.md
      - Cache consistency: cache.md
      - Payments: payments.md
      - Design decisions: decisions.md
