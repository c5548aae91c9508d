# SPDX-License-Identifier: Apache-2.0
# The console: attacks on its HTTP server, and its page in Chromium (`tests/run console`).
TESTS += tests/console/run
EXTRA_DIST += tests/console/run $(wildcard $(srcdir)/tests/console/*.py)
