name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: nightly-${{ github.ref }}

jobs:
  long:
    runs-on: ubuntu-24.04
    timeout-minutes: 360 # the most that GitHub allows
    # See the job `short` in tests.yml. Tests need SYS_PTRACE to inspect PostgreSQL, which runs as another user.
    container:
      image: python:3.15-bookworm
      options: --init --shm-size 1g --cap-add SYS_PTRACE
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
          fetch-depth: 0 # the upgrade test installs an earlier commit
      - name: Let Git read a checkout that another user owns
        run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - name: Install the Node.js that the TypeScript client declares
        uses: actions/setup-node@v6
        with:
          node-version: "26"
      - run: ./test.sh all

  # What the long run leaves out. This is a separate job, because the long run needs all the time that a job can have.
  builds-and-speed:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    container:
      image: python:3.15-bookworm
      options: --init --shm-size 1g --cap-add SYS_PTRACE
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
          fetch-depth: 0 # the speed guard installs an earlier commit
      # For the speed guard's `git clone .`, Git checks the path WORKSPACE/./.git, so the workspace alone is not enough.
      - name: Let Git read and clone a checkout that another user owns
        run: git config --system --add safe.directory '*'
      - uses: actions/setup-node@v6
        with:
          node-version: "26"
      - run: ./test.sh -e api,plugins,project -- --slow -m nightly
      - if: ${{ !cancelled() }}
        run: ./test.sh -e speed

  # The oldest servers that kvcore supports. All other jobs download the versions in deploy/downloads.toml.
  debian-servers:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      image: python:3.15-bookworm
      options: --init --shm-size 1g --cap-add SYS_PTRACE
    env:
      SERVERS_PATH: /usr/bin
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Install Node.js, because Debian's version is too old for the tests
        uses: actions/setup-node@v6
        with:
          node-version: "26"
      - run: apt-get update && apt-get install -y --no-install-recommends redis-server rabbitmq-server postgresql nginx-light libnginx-mod-stream
      - run: ./test.sh -e plugins,cluster,deploy -- --slow -m "not nightly"
      - run: ./test.sh tests/load/test_slow_link.py

  compose:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        database: [cockroach, postgres]
    env:
      COMPOSE_TEST_DATABASE: ${{ matrix.database }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: actions/setup-node@v6
        with:
          node-version: "26"
      - run: ./test.sh -e containers

  cockroachdb:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: actions/setup-node@v6
        with:
          node-version: "26"
      # With `cockroach` on PATH, the tests start three nodes, which they can also kill and pause.
      - name: Take CockroachDB from the image that Compose uses
        run: |
          image=$(awk '$1 == "image:" { print $2; exit }' deploy/compose/docker-compose.cockroach.yml)
          container=$(docker create "$image")
          sudo docker cp "$container:/cockroach/cockroach" /usr/local/bin/cockroach
          cockroach version
      - run: ./test.sh -e plugins -- --slow -k store_cockroach

  checks:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        environment: [newest, encrypted, audit, coverage]
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: actions/setup-node@v6
        with:
          node-version: "26"
      - run: ./test.sh -e ${{ matrix.environment }}
      - if: ${{ !cancelled() && matrix.environment == 'coverage' }}
        uses: actions/upload-artifact@v7
        with:
          name: coverage
          path: .test/coverage/html
          include-hidden-files: true
          retention-days: 14
