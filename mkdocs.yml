# The documentation as a site: `make lint` builds it into build/site, and a release publishes it.
site_name: rotator
site_description: Automatic rotation for OpenRouter API keys
repo_url: !ENV [REPOSITORY_URL, "https://github.com/OWNER/rotator"]
edit_uri: ""

nav:
  - Getting started:
      - Overview: index.md
      - Quickstart: quickstart.md
      - Quickstart with Vault: quickstart-vault.md
      - Self-test: selftest.md
  - How-to guides:
      - Use the key in your application: applications.md
      - Run on a schedule: schedule.md
      - Install with systemd or cron: install-systemd.md
      - Install in a container: install-container.md
      - Install on Kubernetes: install-kubernetes.md
      - Read keys from Vault: consumers.md
      - Deliver keys under the hardened service: delivery.md
      - Revoke a leaked key: leaked-key.md
      - Everyday operations: operations.md
      - Notifications: notifications.md
      - Back up and restore: backup.md
      - Upgrade: upgrade.md
      - Move to Vault: move-to-vault.md
      - Uninstall: uninstall.md
      - Spending: spending.md
      - Customers: customers.md
      - Customer plans: customer-plans.md
      - Import customers: customer-import.md
      - Customer sign-up: customer-signup.md
      - Runbook: runbook.md
  - Reference:
      - Commands: cli.md
      - Configuration: configuration.md
      - Exit codes and JSON: json.md
      - Metrics: metrics.md
      - Audit trail: audit.md
      - Reason codes: reasons.md
      - Limits: limits.md
      - Security and permissions: security.md
      - Glossary: glossary.md
  - Concepts:
      - How a rotation works: rotation.md
      - Guarantees and crash recovery: reliability.md
      - The embedded store: embedded-store.md

theme:
  name: material
  font: false    # nothing is loaded from elsewhere
  features:
    - content.code.copy
    - navigation.sections
    - navigation.top
    - search.highlight
    - search.suggest
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: material/weather-sunny, name: Light}

plugins: [search]
hooks: [docs/site.py]
exclude_docs: "*.py"
markdown_extensions:
  - admonition
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}    # as GitHub does

validation:
  anchors: warn
  nav:
    omitted_files: warn
