# The exhaustive suites, of which .ci/run takes only a sample. tests/README.md describes the tiers.
name: Full tests

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions: {}

jobs:
  run:
    name: make ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    permissions:
      contents: read
    strategy:
      fail-fast: false
      matrix:
        target: [test-full, test-new-vault, test-clients, test-fault-pairs, simulate SEEDS=20000, chaos MINUTES=30]
    steps:
      - uses: actions/checkout@8e8c483db84b4bee98b60c0593521ed34d9990e8 # v6.0.1
        with:
          fetch-depth: 0 # tests run the programs of earlier releases
          persist-credentials: false
      - run: xargs make <<< "$TARGET"
        env:
          TARGET: ${{ matrix.target }}

  deployment:
    name: the life of a deployment on Kubernetes and Docker, and other long deployment tests
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    permissions:
      contents: read
    # The tests of systemd, containers and Kubernetes need root on Debian, and namespaces of their own.
    container:
      image: docker.io/library/debian:12
      options: --privileged
    steps:
      - name: Tools
        run: |
          apt-get update
          apt-get install --yes --no-install-recommends ca-certificates curl git jq make procps python3-venv
      - uses: actions/checkout@8e8c483db84b4bee98b60c0593521ed34d9990e8 # v6.0.1
        with:
          fetch-depth: 0 # tests run the programs of earlier releases
          persist-credentials: false
      # The workspace belongs to the runner's user, and git refuses another user's repository.
      - run: chown -R 0:0 .
      - run: make test-deployment ARGS="-m full"
