# SPDX-License-Identifier: Apache-2.0
# The keymoot command.
dist_check_SCRIPTS += tests/system/cli/test_cli.sh tests/system/cli/test_members.sh \
	tests/system/cli/test_drill.sh
EXTRA_DIST += tests/system/cli/drill.sh tests/system/cli/drill_all
