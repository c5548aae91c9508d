# SPDX-License-Identifier: Apache-2.0
# The keymoot command.
dist_check_SCRIPTS += tests/cli/test_cli.sh tests/cli/test_members.sh \
	tests/cli/test_drill.sh
TESTS += tests/cli/test_cli.sh tests/cli/test_members.sh tests/cli/test_drill.sh
EXTRA_DIST += docs/drills.md tests/cli/drill.sh tests/cli/drill_all
