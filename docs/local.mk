# SPDX-License-Identifier: Apache-2.0
# `make docs` generates the page of mechanisms from the table in the code.
check_PROGRAMS += docs/print-mechanisms
docs_print_mechanisms_SOURCES = docs/print-mechanisms.c
.PHONY: docs
docs: docs/print-mechanisms
	docs/print-mechanisms >$(srcdir)/docs/mechanisms.md

dist_check_SCRIPTS += docs/check docs/check-links
if SERVER
TESTS += docs/check
endif
EXTRA_DIST += docs/keys.md docs/runbooks.md docs/troubleshooting.md
EXTRA_DIST += ARCHITECTURE.md CONTRIBUTING.md PROTOCOL.md SECURITY.md \
	docs/alerts.md docs/approvals.md docs/audit.md docs/certificates.md docs/governance.md \
	docs/encryption.md docs/signing.md docs/workloads.md \
	docs/hsm.md docs/internals docs/limits.md docs/mechanisms.md docs/monitoring.md \
	docs/network.md docs/policy.md docs/regions.md docs/rotation.md docs/secrets.md
EXTRA_DIST += docs/databases.md docs/deployment.md docs/vault.md
EXTRA_DIST += CHANGELOG.md docs/README.md docs/compliance.md docs/cryptography.md docs/migration.md
EXTRA_DIST += docs/sizing.md
