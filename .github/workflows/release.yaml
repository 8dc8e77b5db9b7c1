# Publishes a release for a tag such as v0.1.0. See CONTRIBUTING.md.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  checks:
    uses: ./.github/workflows/ci.yaml

  nightly-checks:
    uses: ./.github/workflows/nightly.yaml

  build:
    needs: [checks, nightly-checks]
    strategy:
      matrix:
        include:
          - {arch: amd64, os: ubuntu-24.04}
          - {arch: arm64, os: ubuntu-24.04-arm}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 120
    permissions:
      contents: read
      packages: write
    env:
      ARCH: ${{ matrix.arch }}
      GUIDED: 1
    steps:
      - uses: actions/checkout@v5
      - name: Name the image after this repository, in lower case as registries require
        run: echo "IMAGE=ghcr.io/${GITHUB_REPOSITORY,,}" >>"$GITHUB_ENV"
      - run: make tag-matches GIT_TAG="$GITHUB_REF_NAME"
      - run: make release try-package release-files TARGET="$ARCH"
      - uses: actions/upload-artifact@v4
        with:
          name: files-${{ matrix.arch }}
          path: target/publish
      - run: docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
        env:
          TOKEN: ${{ github.token }}
      - run: make docker-build docker-push TAG="${GITHUB_REF_NAME#v}-$ARCH"

  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v5
      - name: Name the image after this repository, in lower case as registries require
        run: echo "IMAGE=ghcr.io/${GITHUB_REPOSITORY,,}" >>"$GITHUB_ENV"
      - uses: actions/download-artifact@v5
        with:
          pattern: files-*
          path: target/publish
          merge-multiple: true
      - run: docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
      - run: make docker-manifest release-chart checksums
      - run: gh release create "$GITHUB_REF_NAME" target/publish/* --verify-tag --notes "See CHANGELOG.md for the changes."
