# SPDX-License-Identifier: Apache-2.0
# Every listed mechanism, on the built-in back end and on SoftHSMv2.
EXTRA_DIST += tests/system/mechanisms/run $(wildcard $(srcdir)/tests/system/mechanisms/*.py)
