# SPDX-License-Identifier: Apache-2.0
# SoftHSMv2 with a quick generation of RSA keys. It can precede a sanitizer's runtime, so it lacks
# the usual flags. OpenSSL keeps a pointer into it, so it must stay loaded.
quick_softhsm = tests/support/quick_rsa/libsofthsm2.so
check_DATA += $(quick_softhsm)
CLEANFILES += $(quick_softhsm)
EXTRA_DIST += tests/support/quick_rsa/quick_rsa.c
$(quick_softhsm): tests/support/quick_rsa/quick_rsa.c
	$(AM_V_CC)mkdir -p $(@D) && $(CC) $(AM_CPPFLAGS) $(HARDEN) $(CRYPTO_CFLAGS) $(LDFLAGS) \
		-fPIC -shared -Wl,-z,nodelete -o $@ $< $(CRYPTO_LIBS) -ldl
