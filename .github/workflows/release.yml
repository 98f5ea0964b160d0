# Publishes the packages for x86-64 and ARM when a tag such as v1.2.3 is pushed. See docs/internals/versions.md.
# The decisions are in the scripts of packaging/, so that packaging/release/test can try them without GitHub.
name: release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

env:
  # GitHub serves the files of a release at this address, and install.sh downloads from there.
  DOWNLOADS: ${{ github.server_url }}/${{ github.repository }}/releases/download/${{ github.ref_name }}

jobs:
  build:
    # Each program is built on its own kind of processor, because it writes its manual pages and must pass the demo.
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Compare the tag with the version
        run: packaging/release/check-tag "$GITHUB_REF_NAME"
      - name: Install the tools
        run: |
          rustup default "$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)"
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends rpm python3-pip python3-venv
      - name: Build the packages
        env:
          MAINTAINER: ${{ vars.MAINTAINER }}
        run: packaging/build
      - name: Install the archive and run the demo
        run: |
          FLOCKWORK_DOWNLOADS=target/packages PREFIX="$RUNNER_TEMP/trial" sh target/packages/install.sh
          "$RUNNER_TEMP/trial/bin/flockwork" demo
      - uses: actions/upload-artifact@v7
        with:
          name: packages-${{ matrix.runner }}
          path: target/packages
          if-no-files-found: error

  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          pattern: packages-*
          path: target/builds
      - name: Collect the files of the release
        run: packaging/release/collect "$GITHUB_REF_NAME" target/attachments target/builds/*
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: >
          gh release create "$GITHUB_REF_NAME" target/attachments/* --repo "$GITHUB_REPOSITORY" --verify-tag
          --title "flockwork ${GITHUB_REF_NAME#v}"
          --notes "[What has changed]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md)"
