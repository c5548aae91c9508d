# SPDX-License-Identifier: Apache-2.0
# The committed sample of each file format.
EXTRA_DIST += tests/system/formats/.gitattributes tests/system/formats/sample

phony_targets += regenerate-formats
regenerate-formats: all tests/system/cluster/fault_injector.so
	cd $(srcdir)/tests && KEYMOOT_BUILD='$(abs_top_builddir)' PYTHONPATH=support \
		/usr/bin/python3 -B -m system.formats.regenerate
