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
  - Topics:
      - Overview: topics/README.md
      - guarantees.md
      - topics/celery.md
      - topics/views.md
      - topics/forms.md
      - topics/keys.md
      - topics/webhooks.md
      - topics/submit.md
      - topics/merging.md
      - topics/services.md
      - topics/sending.md
      - topics/steps.md
      - topics/leases.md
      - topics/cache.md
      - topics/tenants.md
      - topics/testing.md
      - topics/console.md
      - topics/choosing.md
      - topics/operations.md
      - topics/schedules.md
      - topics/signals.md
  - Running it:
      - deploy.md
      - scaling.md
      - Admin: operators.md
      - monitoring.md
      - security.md
      - performance.md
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
      - Options of tasks: reference/options.md
      - Python: reference/python.md
      - REST: reference/rest.md
      - Browser client: reference/client.md
      - Commands: reference/commands.md
      - Settings: reference/settings.md
      - System checks: reference/checks.md
      - Metrics: reference/metrics.md
      - reference/features.md
      - reference/faults.md
      - reference/limits.md
      - Glossary: reference/glossary.md
  - architecture.md
