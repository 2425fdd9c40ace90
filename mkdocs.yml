# The documentation site. scripts/docs/build_site.py copies this file and the pages to build/, and runs Zensical there.
# The paths of pages and assets start at the root of the repository.
site_name: kvcore
site_description: A key-value service with a REST API, in front of the servers that you already run.
docs_dir: pages
dev_addr: 127.0.0.1:8100 # a node uses 8000
use_directory_urls: false

theme:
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
extra_css: [scripts/docs/site.css]

markdown_extensions:
  - md_in_html
  - sane_lists
  - pymdownx.highlight:
      # The `console` blocks have commands without a prompt.
      extend_pygments_lang: [{name: console, lang: bash}]
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 3
      slugify: {object: pymdownx.slugs.slugify, kwds: {case: lower}} # the anchors that GitHub gives to headings

plugins:
  - search:
      separator: '[\s\-,:/.()=?"`]+'

nav:
  - Start:
      - Overview: README.md
      - docs/start/tutorial.md
      - docs/start/concepts.md
      - docs/start/install.md
      - docs/start/growing.md
      - docs/start/coming-from.md
      - CHANGELOG.md
  - Use:
      - docs/use/http-api.md
      - docs/use/transactions.md
      - docs/use/changes.md
      - docs/use/history.md
      - docs/use/recipes.md
      - docs/use/console.md
      - docs/use/transfer.md
      - docs/use/client.md
      - docs/use/adapters.md
      - docs/use/outages.md
      - docs/use/fastapi.md
      - docs/use/fastmcp.md
      - docs/use/embedding.md
      - docs/use/typescript.md
      - docs/use/generated-clients.md
      - docs/use/redis-clients.md
      - docs/use/opentofu.md
      - docs/use/programs.md
  - Understand:
      - docs/understand/requirements.md
      - docs/understand/guarantees.md
      - docs/understand/exceptions.md
      - docs/understand/architecture.md
      - docs/understand/performance.md
      - docs/understand/limits.md
      - docs/understand/stability.md
  - Deploy:
      - docs/deploy/README.md
      - docs/deploy/production.md
      - docs/deploy/container.md
      - docs/deploy/local.md
      - docs/deploy/compose.md
      - docs/deploy/bare-machines.md
      - docs/deploy/kubernetes.md
      - docs/deploy/aws.md
      - docs/deploy/azure-and-gcp.md
      - docs/deploy/nginx.md
      - docs/deploy/proxies.md
      - docs/deploy/tls.md
      - docs/deploy/capacity.md
      - docs/deploy/zones.md
  - Operate:
      - docs/operate/troubleshooting.md
      - docs/operate/operations.md
      - docs/operate/backups.md
      - docs/operate/upgrade.md
      - docs/operate/passwords.md
      - docs/operate/recovery.md
      - docs/operate/damage.md
      - docs/operate/alerts.md
      - docs/operate/security.md
      - docs/operate/logs.md
      - deploy/monitoring/README.md
  - Reference:
      - docs/reference/cli.md
      - docs/reference/settings.md
      - docs/reference/problems.md
      - docs/reference/metrics.md
      - docs/reference/benchmark.md
      - Python API:
          - docs/reference/python/client.md
          - docs/reference/python/errors.md
          - docs/reference/python/frameworks.md
          - docs/reference/python/plugins.md
      - Plugins:
          - plugins/README.md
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
      - docs/extend/plugins.md
      - docs/extend/backends.md
      - docs/extend/deploy-plugins.md
      - Example plugin: examples/audit/README.md
      - CONTRIBUTING.md
      - docs/extend/speed-guard.md
      - docs/extend/releases.md
      - Report a vulnerability: SECURITY.md
