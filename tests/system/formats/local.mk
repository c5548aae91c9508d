# SPDX-License-Identifier: Apache-2.0
# Each release's sample of the file formats.
EXTRA_DIST += tests/system/formats/.gitattributes tests/system/formats/releases

SAMPLE = $(VERSION)
phony_targets += format-sample
format-sample: all tests/system/cluster/fault_injector.so
	cd $(srcdir)/tests && KEYMOOT_BUILD='$(abs_top_builddir)' PYTHONPATH=support \
		/usr/bin/python3 -B -m system.formats.add_sample '$(SAMPLE)'
