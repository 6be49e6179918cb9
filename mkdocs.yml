# The documentation as a site: `make lint` builds it into build/site, and a release publishes it.
site_name: rotator
site_description: The certbot of LLM API keys
repo_url: !ENV [REPOSITORY_URL, "https://github.com/OWNER/rotator"]
edit_uri: ""

nav:
  - Start:
      - The first hour: index.md
      - Services that use the key: consumers.md
      - Customers: customers.md
  - Install:
      - With systemd or cron: install-systemd.md
      - In a container: install-container.md
      - On Kubernetes: install-kubernetes.md
  - Test your account: selftest.md
  - If something is wrong: runbook.md
  - Run:
      - Everyday tasks: operations.md
      - What keys spend: spending.md
  - Look up:
      - Configuration: configuration.md
      - Security and rights in Vault: security.md
      - Reasons: reasons.md
      - Exit codes and --json: json.md
      - Metrics: metrics.md
      - The audit trail: audit.md
      - Size limits: limits.md
  - How it works:
      - A rotation: rotation.md
      - What rotator promises: reliability.md
      - Performance: performance.md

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
