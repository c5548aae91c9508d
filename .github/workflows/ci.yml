# SPDX-License-Identifier: Apache-2.0
# Runs .ci/run, which installs its own dependencies, on each supported version of Debian.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    name: Debian ${{ matrix.debian }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        debian: [12, 13]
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

      # git refuses a work tree that belongs to another user.
      - name: Take over the work tree
        run: chown -R root:root .

      # GCC 12's sanitizers cannot start with the 32 bits of address randomization of newer kernels.
      - name: Limit address randomization
        run: echo 28 >/proc/sys/vm/mmap_rnd_bits

      - run: .ci/run
