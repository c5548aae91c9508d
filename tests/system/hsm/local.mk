# SPDX-License-Identifier: Apache-2.0
# Servers with HSMs.
EXTRA_DIST += tests/system/hsm/run tests/system/hsm/native tests/system/hsm/shared \
	tests/system/hsm/tpm tests/system/hsm/hsm.sh
