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
  - tutorial.md
  - Guide:
      - Install: install.md
      - guides/tasks.md
      - guides/endpoints.md
      - guides/forms.md
      - guides/retries.md
      - guides/leases.md
      - guides/cache.md
      - guides/habits.md
      - guides/testing.md
      - guides/going-live.md
  - Recipes:
      - Overview: recipes.md
      - recipes/payments.md
      - recipes/mail.md
      - recipes/data.md
      - recipes/webhooks.md
      - recipes/tokens.md
  - Concepts:
      - states.md
      - guarantees.md
      - Celery's settings: celery-settings.md
  - Advanced:
      - Overview: advanced/README.md
      - advanced/services.md
      - advanced/sending.md
      - advanced/views.md
      - advanced/keys.md
      - advanced/webhooks.md
      - advanced/leases.md
      - advanced/merging.md
      - advanced/cache.md
      - advanced/steps.md
      - advanced/tenants.md
      - Operations:
          - advanced/choosing.md
          - advanced/declaring.md
          - advanced/schedules.md
          - advanced/signals.md
  - Running it:
      - deploy.md
      - Admin: operators.md
      - monitoring.md
      - Upgrading: upgrading.md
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
          - runbook/requests.md
          - runbook/restore.md
          - runbook/retry-storm.md
          - runbook/slow-tasks.md
          - runbook/stale-cache.md
          - runbook/table-size.md
          - runbook/unclaimed-calls.md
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
          - reference/celery.md
          - reference/views.md
          - reference/forms.md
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
          - reference/faults.md
          - reference/limits.md
      - Running Sekali:
          - reference/installation.md
          - reference/workers.md
          - reference/servers.md
          - reference/scaling.md
          - performance.md
          - reference/security.md
          - reference/admin.md
          - reference/console.md
          - reference/logs.md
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
