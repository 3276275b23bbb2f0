# Builds a tag, and creates a draft release. See "Releases" in CONTRIBUTING.md, which runs the same steps locally.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      # The checkout belongs to the runner's user, and the container runs as root.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: The tag names the version
        run: test "$GITHUB_REF_NAME" = "v$(cargo pkgid bulkhead-cli | cut -d @ -f 2)"
      - run: make release
      - uses: actions/upload-artifact@v7
        with:
          name: release
          path: target/package

  # A job of its own, so that no build script of a dependency runs near the key.
  publish:
    needs: build
    runs-on: ubuntu-24.04
    environment: release
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          name: release
          path: target/package
      - name: Sign
        env:
          RELEASE_KEY: ${{ secrets.RELEASE_KEY }}
        run: |
          (umask 077; printenv RELEASE_KEY >"$RUNNER_TEMP/key")
          bash tools/packaging/sign.sh target/package "$RUNNER_TEMP/key"
      - name: Create the draft
        env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "CHANGELOG.md lists the changes." target/package/*
