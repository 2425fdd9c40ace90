version: 2
updates:
  - package-ecosystem: pip
    directory: /
    schedule: {interval: weekly}
    cooldown: {default-days: 7}
    commit-message: {prefix: deps}
    # Raise the versions in constraints.txt, but keep the lower bounds in pyproject.toml.
    versioning-strategy: increase-if-necessary
    groups:
      python: {patterns: ["*"]}

  - package-ecosystem: npm
    directories: [/scripts/codemirror, /tests/api/typescript, /tests/plugins/resp/programs]
    schedule: {interval: monthly}
    cooldown: {default-days: 7}
    commit-message: {prefix: deps}
    groups:
      javascript: {patterns: ["*"]}
    ignore:
      # The tests run with both Keyv 5 and 6.
      - dependency-name: keyv
        update-types: ["version-update:semver-major"]

  - package-ecosystem: docker-compose
    directory: /deploy/compose
    schedule: {interval: monthly}
    cooldown: {default-days: 7}
    commit-message: {prefix: deps}
    groups:
      images: {patterns: ["*"]}
    ignore:
      - dependency-name: kvcore
      # Existing data needs a procedure for these upgrades.
      - dependency-name: postgres
        update-types: ["version-update:semver-major"]
      - dependency-name: cockroachdb/cockroach
        update-types: ["version-update:semver-major", "version-update:semver-minor"]
      - dependency-name: rabbitmq
        update-types: ["version-update:semver-major", "version-update:semver-minor"]
      # These stay on the release lines that the tests use.
      - dependency-name: redis
        update-types: ["version-update:semver-major", "version-update:semver-minor"]
      - dependency-name: nginx
        update-types: ["version-update:semver-major", "version-update:semver-minor"]

  - package-ecosystem: github-actions
    directory: /
    schedule: {interval: monthly}
    cooldown: {default-days: 7}
    commit-message: {prefix: deps}
    groups:
      actions: {patterns: ["*"]}
