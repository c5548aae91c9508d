# SPDX-License-Identifier: Apache-2.0
# Hostile certificate holders, against real servers.
TESTS += tests/system/security/run
EXTRA_DIST += tests/system/security/run $(wildcard $(srcdir)/tests/system/security/*.py)
