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
      - uses: actions/checkout@8e8c483db84b4bee98b60c0593521ed34d9990e8 # v6.0.1
        with:
          fetch-depth: 0 # tests run the programs of earlier releases
          persist-credentials: false
      # The workspace belongs to the runner's user, and git refuses another user's repository.
      - run: chown -R 0:0 .
      - run: bash .ci/run
      - name: Keep the evidence of failed chaos runs
        if: failure()
        uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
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
      - uses: actions/checkout@8e8c483db84b4bee98b60c0593521ed34d9990e8 # v6.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@e797f83bcb11b83ae66e0230d6156d7c80228e7c # v6.0.0
        with:
          python-version: ${{ matrix.python }}
      - run: make test test-integration
