# SPDX-License-Identifier: Apache-2.0
# Real applications.
EXTRA_DIST += tests/hosts/run tests/hosts/hosts.sh tests/hosts/openssl.sh \
	tests/hosts/nginx.sh tests/hosts/apache.sh tests/hosts/postgresql.sh \
	tests/hosts/openssh.sh tests/hosts/java.sh tests/hosts/adopted tests/hosts/Host.java \
	tests/hosts/pkcs11-tool.sh tests/hosts/gnutls.sh

.PHONY: check-hosts
check-hosts: all
	$(run_test)/hosts/run
	$(run_test)/hosts/adopted
