# SPDX-License-Identifier: Apache-2.0
# Metrics and their HTTP server. The tests that need Prometheus run only with --slow.
TESTS += tests/system/monitoring/run
EXTRA_DIST += tests/system/monitoring/run $(wildcard $(srcdir)/tests/system/monitoring/*.py)
