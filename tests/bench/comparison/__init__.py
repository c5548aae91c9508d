# SPDX-License-Identifier: Apache-2.0
"""The parts of tests/bench/run.

    settings   the variables of the environment
    table      what is measured: a row for each operation and size
    work       the kinds of work in that table, and how each is measured
    contents   what a side must hold before a row is measured
    sides      who does the work: keymoot and its peers
    rounds     measures a row
    report     prints the results
"""
