# SPDX-License-Identifier: Apache-2.0
# Runs .ci/run, which installs its own dependencies, on each supported version of Debian.
# nightly.yml calls this workflow for each of its parts.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:
  workflow_call:
    inputs:
      part:
        description: a part of tests/run, to run on Debian 12 instead of .ci/run
        type: string
        required: true

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}-${{ inputs.part }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    name: Debian ${{ matrix.debian }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        debian: ${{ fromJSON(inputs.part && '[12]' || '[12, 13]') }}
    container:
      image: debian:${{ matrix.debian }}
      # The tests create namespaces and a Debian root. --init reaps their orphaned processes.
      options: --privileged --init
    steps:
      # Without git, the next step downloads an archive, but some tests need the repository.
      - name: Install git
        run: |
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends ca-certificates git

      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          fetch-depth: 0 # for the last release, and for the files that changed recently

      # git refuses a work tree that belongs to another user.
      - name: Take over the work tree
        run: chown -R root:root .

      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none

      - run: contrib/install-gcc

      # For ESLint, and for the test of node-vault.
      - uses: actions/setup-node@v4
        with:
          node-version: 26

      - run: ${{ inputs.part && format('tests/run {0}', inputs.part) || '.ci/run' }}
