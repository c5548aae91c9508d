# SPDX-License-Identifier: Apache-2.0
# Operator mistakes and interrupted commands, against real servers.

# Preloaded into commands. It precedes a sanitizer's runtime, so it lacks the usual flags.
check_DATA += tests/support/interrupt_write.so
EXTRA_DIST += tests/support/interrupt_write.c
CLEANFILES += tests/support/interrupt_write.so
tests/support/interrupt_write.so: tests/support/interrupt_write.c
	$(AM_V_CC)mkdir -p $(@D) && $(CC) -Wall -Wextra -fPIC -shared -o $@ $< -ldl
