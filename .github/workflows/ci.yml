name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions: {}

jobs:
  run:
    name: .ci/run
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: read
    # The tests of systemd, containers and Kubernetes need root on Debian, and namespaces of their own.
    container:
      image: docker.io/library/python:3.15-slim-bookworm
      options: --privileged
    steps:
      - name: Tools
        run: |
          apt-get update
          apt-get install --yes --no-install-recommends ca-certificates curl git jq make procps
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          fetch-depth: 0 # tests run the programs of earlier releases
          persist-credentials: false
      # The workspace belongs to the runner's user, and git refuses another user's repository.
      - run: chown -R 0:0 .
      - run: bash .ci/run
      - name: Keep the evidence of failed chaos runs
        if: failure()
        uses: actions/upload-artifact@cf430e030ddbb5b0abf93d22962f4752f3646cd9 # v7.0.2
        with:
          name: evidence-gate
          path: |
            /tmp/pytest-of-*/**/evidence
            /tmp/rotator-chaos-*
          if-no-files-found: ignore

  test:
    name: the short tests on Python ${{ matrix.python }}
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: read
    strategy:
      fail-fast: false
      matrix:
        python: ["3.15"]
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@5fda3b95a4ea91299a34e894583c3862153e4b97 # v7.0.0
        with:
          python-version: ${{ matrix.python }}
      - run: make test test-integration
