# The documentation site: `mkdocs serve` shows it, and `mkdocs build` writes it to build/site.
# Paths start at the root of the repository. docs/mkdocs_hooks.py says why.
site_name: kvcore
site_description: A key-value service with a REST API, in front of the servers that you already run.
site_dir: build/site
dev_addr: 127.0.0.1:8100 # a node uses 8000
use_directory_urls: false
strict: true
hooks: [docs/mkdocs_hooks.py]
watch: [README.md, kvcore]

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false # the site loads nothing from other servers
  favicon: kvcore/http/static/console/icon.svg
  icon: {logo: material/key-variant}
  features: [content.code.copy, navigation.footer, navigation.tabs, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: material/weather-night, name: Use dark colours}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: material/weather-sunny, name: Use light colours}
extra_css: [docs/site.css]

markdown_extensions:
  - md_in_html
  - sane_lists
  - pymdownx.highlight:
      # The `console` blocks have commands without a prompt.
      extend_pygments_lang: [{name: console, lang: bash}]
  - pymdownx.superfences
  - toc: {permalink: true, toc_depth: 3}

plugins:
  - search:
      separator: '[\s\-,:/.()=?"`]+'
  - mkdocstrings:
      handlers:
        python:
          options:
            extensions: [docs/griffe_extension.py]
            docstring_section_style: list
            docstring_options: {warn_missing_types: false}
            filters: ["!^_"]
            inherited_members: true
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
            signature_crossrefs: true

nav:
  - Start:
      - Overview: README.md
      - docs/tutorial.md
      - docs/install.md
      - docs/growing.md
      - CHANGELOG.md
  - Use:
      - docs/http-api.md
      - docs/transactions.md
      - docs/changes.md
      - docs/history.md
      - docs/recipes.md
      - docs/console.md
      - docs/transfer.md
      - docs/client.md
      - docs/adapters.md
      - docs/embedding.md
      - docs/typescript.md
      - docs/generated-clients.md
      - docs/programs.md
  - Understand:
      - docs/guarantees.md
      - docs/architecture.md
      - docs/performance.md
      - docs/limits.md
  - Deploy:
      - docs/deployment/README.md
      - docs/production.md
      - docs/deployment/local.md
      - docs/deployment/compose.md
      - docs/deployment/bare-machines.md
      - docs/deployment/kubernetes.md
      - docs/deployment/aws.md
      - docs/deployment/azure.md
      - docs/deployment/gcp.md
      - docs/deployment/nginx.md
      - docs/deployment/tls.md
      - docs/deployment/capacity.md
      - docs/deployment/zones.md
  - Operate:
      - docs/operations.md
      - docs/security.md
      - docs/logs.md
      - deploy/monitoring/README.md
  - Reference:
      - docs/cli.md
      - docs/settings.md
      - docs/problems.md
      - docs/metrics.md
      - Python API:
          - docs/python/client.md
          - docs/python/errors.md
          - docs/python/frameworks.md
          - docs/python/plugins.md
      - Plugins:
          - plugins/cache_redis/README.md
          - plugins/queue_rabbitmq/README.md
          - plugins/store_cockroach/README.md
          - plugins/store_sqlite/README.md
          - plugins/cache_memory/README.md
          - plugins/queue_memory/README.md
          - plugins/store_memory/README.md
          - plugins/store_encryption/README.md
          - plugins/auth_jwt/README.md
          - plugins/tracing_otel/README.md
          - plugins/validate_jsonschema/README.md
  - Extend:
      - docs/plugins.md
      - Example plugin: examples/audit/README.md
      - CONTRIBUTING.md
      - Report a vulnerability: SECURITY.md
