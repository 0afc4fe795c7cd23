# Publishes a release when a tag such as v1.2.3 is pushed. The logic is in packaging/release, where it can be tested, and
# docs/contributing/releases.md describes the procedure.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

concurrency:
  group: release-${{ github.ref }}

env:
  RUSTUP_TOOLCHAIN: "1.100" # the compiler that ci.yml tests with

jobs:
  versions:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: packaging/release check

  test:
    needs: versions
    uses: ./.github/workflows/ci.yml

  # Each architecture is built on its own kind of machine, so that its binary is tested without an emulator.
  build:
    needs: versions
    strategy:
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    env:
      ARCH: ${{ matrix.arch }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Install Rust
        run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - name: Update glibc and the CA certificates, which become part of the release
        run: |
          sudo apt-get update
          sudo apt-get install -y --no-install-recommends gcc libc6-dev binutils jq ca-certificates
      - run: packaging/dist build "$ARCH"
      - run: packaging/dist quick "target/dist/cargo/$ARCH/bin/mainstay"
      - run: packaging/release bundle "$ARCH"
      - uses: actions/upload-artifact@v6
        with:
          name: part-${{ matrix.arch }}
          path: target/dist/parts
          if-no-files-found: error
          retention-days: 7

  # Only this job may write or sign. It compiles nothing, so no dependency's build script ever sees its tokens.
  publish:
    needs: [test, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write # the GitHub release
      packages: write # the image and the chart
      id-token: write # keyless signatures
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          pattern: part-*
          merge-multiple: true
          path: target/dist/parts
      # The runner already has buildah, skopeo, helm and gh.
      - uses: sigstore/cosign-installer@v4.0.0
      - name: Allow user namespaces, which buildah needs without root
        run: sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
      - run: packaging/release glibc-sources
      - run: packaging/release assemble
      - run: packaging/release publish
        env:
          GH_TOKEN: ${{ github.token }}
