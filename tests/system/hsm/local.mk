# SPDX-License-Identifier: Apache-2.0
# Servers with HSMs.
dist_check_SCRIPTS += tests/system/hsm/short
TESTS += tests/system/hsm/short
EXTRA_DIST += tests/system/hsm/run tests/system/hsm/native tests/system/hsm/shared \
	tests/system/hsm/tpm tests/system/hsm/hsm.sh

# Every mechanism, native mode, a shared HSM, a TPM, and wrap mode with ROUNDS losses of an HSM
# under load.
.PHONY: check-hsm
check-hsm: all
	$(MAKE) $(AM_MAKEFLAGS) check TESTS=
	for mode in wrap native fallback; do \
		$(run_test)/system/mechanisms/run --slow --mode $$mode || exit; \
	done
	$(run_test)/system/hsm/native all
	$(run_test)/system/hsm/shared || test $$? -eq 77
	$(run_test)/system/hsm/tpm || test $$? -eq 77
	ROUNDS=$(or $(ROUNDS),1000) $(run_test)/system/hsm/run all
