# SPDX-License-Identifier: Apache-2.0
# Servers with HSMs.
dist_check_SCRIPTS += tests/hsm/short
TESTS += tests/hsm/short
EXTRA_DIST += tests/hsm/run tests/hsm/native tests/hsm/shared tests/hsm/tpm \
	tests/hsm/hsm.sh

# Every mechanism, native mode, a shared HSM, a TPM, and wrap mode with ROUNDS losses of an HSM
# under load.
.PHONY: check-hsm
check-hsm: all
	$(MAKE) $(AM_MAKEFLAGS) check TESTS=
	for mode in wrap native fallback; do \
		$(run_test)/mechanisms/run --slow --mode $$mode || exit; \
	done
	$(run_test)/hsm/native all
	$(run_test)/hsm/shared || test $$? -eq 77
	$(run_test)/hsm/tpm || test $$? -eq 77
	ROUNDS=$(or $(ROUNDS),1000) $(run_test)/hsm/run all
