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
        target: [test-full, test-fault-pairs, simulate SEEDS=20000, chaos MINUTES=30, test-operator-workload MINUTES=60, bench]
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          fetch-depth: 0 # tests run the programs of earlier releases
          persist-credentials: false
      - uses: actions/setup-python@5fda3b95a4ea91299a34e894583c3862153e4b97 # v7.0.0
        with:
          python-version-file: .python-version
      - run: xargs make <<< "$TARGET"
        env:
          TARGET: ${{ matrix.target }}
      - name: Keep the evidence of failed chaos runs
        if: failure()
        uses: actions/upload-artifact@cf430e030ddbb5b0abf93d22962f4752f3646cd9 # v7.0.2
        with:
          name: evidence-${{ strategy.job-index }}
          path: |
            /tmp/pytest-of-*/**/evidence
            /tmp/rotator-chaos-*
          if-no-files-found: ignore
