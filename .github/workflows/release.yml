# `make release VERSION=1.2.3` makes the tag that starts this. CONTRIBUTING.md says what to set up once.
name: Release

on:
  push:
    tags: ["v*"]

permissions: {}

jobs:
  test:
    uses: ./.github/workflows/ci.yml # zizmor: ignore[self-repository] actionlint does not know the new form
    permissions:
      contents: read

  test-release:
    uses: ./.github/workflows/test-release.yml # zizmor: ignore[self-repository] as above
    permissions:
      contents: read

  # A pushed image cannot be taken back, so a trial build comes first. This job cannot sign or publish,
  # because twine's dependencies are not locked.
  check:
    runs-on: ubuntu-24.04
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@5fda3b95a4ea91299a34e894583c3862153e4b97 # v7.0.0
        with:
          python-version-file: .python-version
      - name: Build and check the Python packages and the chart
        run: |
          make dist IMAGE=registry.example.com/rotator:trial
          .ci/check-dist

  publish:
    needs: [test, test-release, check]
    runs-on: ubuntu-24.04
    environment: release
    permissions:
      attestations: write
      contents: write # the release's page
      id-token: write # signs, and logs in to the package index
      packages: write # the image and the chart
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@5fda3b95a4ea91299a34e894583c3862153e4b97 # v7.0.0
        with:
          python-version-file: .python-version
      - uses: sigstore/cosign-installer@6f9f17788090df1f26f669e9d70d6ae9567deba6 # v4.1.2

      - name: Log in to the registry
        env:
          TOKEN: ${{ github.token }}
        run: |
          echo "REGISTRY=ghcr.io/${GITHUB_REPOSITORY,,}" >> "$GITHUB_ENV"
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"

      - name: Image for amd64 and arm64
        run: |
          docker run --privileged --rm \
            docker.io/tonistiigi/binfmt@sha256:400a4873b838d1b89194d982c45e5fb3cda4593fbfd7e08a02e76b03b21166f0 --install arm64
          docker buildx create --use
          base=$(sed -n 's/^ARG BASE=//p' deploy/Dockerfile)
          digest=$(docker buildx imagetools inspect "$base" --format '{{.Manifest.Digest}}')
          minor=$(sed -E 's/(:3\.[0-9]+)\.[0-9]+/\1/' <<< "$base")
          if [ "$digest" != "$(docker buildx imagetools inspect "$minor" --format '{{.Manifest.Digest}}')" ]; then
            echo "::error file=deploy/Dockerfile::Python has a newer patch release: change ARG BASE"
            exit 1
          fi
          docker buildx build --file deploy/Dockerfile --platform linux/amd64,linux/arm64 --push \
            --build-arg "BASE=$base@$digest" --build-arg "VERSION=${GITHUB_REF_NAME#v}" --build-arg "REVISION=$GITHUB_SHA" \
            --provenance mode=max --sbom true --metadata-file image.json --tag "$REGISTRY:${GITHUB_REF_NAME#v}" .
          echo "DIGEST=$(jq --raw-output '."containerimage.digest"' image.json)" >> "$GITHUB_ENV"

      - name: Python package, chart, list of parts, release notes
        run: |
          make dist IMAGE="$REGISTRY:${GITHUB_REF_NAME#v}@$DIGEST"
          docker run --rm --entrypoint cat "$REGISTRY@$DIGEST" /opt/rotator/sbom.cdx.json > dist/sbom.cdx.json

      - name: Sign
        run: |
          cosign sign --yes "$REGISTRY@$DIGEST"
          cosign attest --yes --type cyclonedx --predicate dist/sbom.cdx.json "$REGISTRY@$DIGEST"
      - uses: actions/attest-build-provenance@4d101475d8b20a2381f78447822ac1eab6504dd8 # v4.2.2
        with:
          subject-name: ${{ env.REGISTRY }}
          subject-digest: ${{ env.DIGEST }}
          push-to-registry: true
      - uses: actions/attest-build-provenance@4d101475d8b20a2381f78447822ac1eab6504dd8 # v4.2.2
        with:
          subject-path: |
            dist/python/*
            dist/*.tgz

      - name: Publish the chart
        run: helm push dist/*.tgz "oci://$REGISTRY/charts"
      - name: Publish the Python package
        uses: pypa/gh-action-pypi-publish@dc37677b2e1c63e2034f94d8a5b11f265b73ba33 # v1.14.2
        with:
          packages-dir: dist/python
      - name: Publish the release's page
        env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file dist/notes.md dist/python/* dist/*.tgz dist/sbom.cdx.json

  site:
    needs: publish
    runs-on: ubuntu-24.04
    environment: github-pages
    permissions:
      contents: read
      id-token: write # proves to GitHub Pages where the site comes from
      pages: write
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@5fda3b95a4ea91299a34e894583c3862153e4b97 # v7.0.0
        with:
          python-version-file: .python-version
      - name: Documentation
        run: |
          make venv
          REPOSITORY_URL="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" .venv/bin/mkdocs build --strict --site-dir build/site
      - uses: actions/upload-pages-artifact@fc324d3547104276b827a68afc52ff2a11cc49c9 # v5.0.0
        with:
          path: build/site
      - uses: actions/deploy-pages@368f82528645a54fb793d4d04e342629a3f51346 # v5.0.1
