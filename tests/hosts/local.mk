# SPDX-License-Identifier: Apache-2.0
# Real applications.
EXTRA_DIST += tests/hosts/run tests/hosts/hosts.sh tests/hosts/openssl.sh \
	tests/hosts/nginx.sh tests/hosts/apache.sh tests/hosts/postgresql.sh \
	tests/hosts/openssh.sh tests/hosts/java.sh tests/hosts/adopted tests/hosts/Host.java \
	tests/hosts/pkcs11-tool.sh tests/hosts/gnutls.sh tests/hosts/soak tests/hosts/luks.sh \
	tests/hosts/nginx-rotation.sh tests/hosts/agent.sh tests/hosts/mariadb.sh tests/hosts/sops.sh

.PHONY: check-hosts check-soak
check-hosts: all
	$(run_test)/hosts/run
	$(run_test)/hosts/adopted

# Takes 30 minutes, or SOAK_MINUTES.
check-soak: all
	$(run_test)/hosts/soak
