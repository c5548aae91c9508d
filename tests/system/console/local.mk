# SPDX-License-Identifier: Apache-2.0
# The console: attacks on its HTTP server, and its page in Chromium (`tests/run console`).
TESTS += tests/system/console/run
EXTRA_DIST += tests/system/console/run $(wildcard $(srcdir)/tests/system/console/*.py)
