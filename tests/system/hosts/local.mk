# SPDX-License-Identifier: Apache-2.0
# Real applications.
EXTRA_DIST += tests/system/hosts/run tests/system/hosts/hosts.sh tests/system/hosts/dns.sh \
	tests/system/hosts/barbican.sh \
	tests/system/hosts/openssl.sh tests/system/hosts/nginx.sh tests/system/hosts/apache.sh \
	tests/system/hosts/postgresql.sh tests/system/hosts/openssh.sh tests/system/hosts/java.sh \
	tests/system/hosts/adopted tests/system/hosts/Host.java tests/system/hosts/pkcs11-tool.sh \
	tests/system/hosts/gnutls.sh tests/system/hosts/soak tests/system/hosts/luks.sh \
	tests/system/hosts/nginx-rotation.sh tests/system/hosts/agent.sh \
	tests/system/hosts/code-signing.sh \
	tests/system/hosts/mariadb.sh tests/system/hosts/sops.sh
