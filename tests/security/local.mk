# SPDX-License-Identifier: Apache-2.0
# Hostile certificate holders, against real servers.
TESTS += tests/security/run
EXTRA_DIST += tests/security/run $(wildcard $(srcdir)/tests/security/*.py)
